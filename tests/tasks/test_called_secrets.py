"""A called task's secret arguments are masked in every copy of its error."""

import logging

import pytest
from celery import Celery, chain, chord, group

from outbox_core.tasks.values.errors import decode_error, encode_error
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed

SECRET = "abc123xyz789"  # noqa: S105 - see its name


class RefusedError(Exception):
    def __init__(self, message, details=None):
        super().__init__(message)
        self.details = details


class Response:
    def __init__(self, url):
        self.url = url
        self.status_code = 401


@pytest.fixture(params=["outbox", "cache+memory://"])
def app(request, app_settings):
    app = Celery("shop", broker="memory://", backend=request.param, set_as_current=False)
    with installed(app, app_settings, durable=["shop.*"]):

        @app.task(name="shop.log_in", shared=False)
        def log_in(token):
            raise RefusedError(f"invalid: {token}", {"sent": [token], "code": 7}) from KeyError(token)

        @app.task(name="shop.other", shared=False)
        def other(*_args): ...

        @app.task(name="shop.nested", bind=True, shared=False)
        def nested(self):
            self.step.call("log in", log_in.s(SECRET))

        yield app


CALLS = {
    "keyword": lambda log_in, _other, _nested: log_in.s(token=SECRET),
    "position": lambda log_in, _other, _nested: log_in.s(SECRET),
    "group": lambda log_in, other, _nested: group(other.s(), log_in.s(SECRET)),
    "chain": lambda log_in, other, _nested: chain(other.s(), log_in.si(SECRET), other.s()),
    "chord": lambda log_in, other, _nested: chord([other.s(), log_in.s(SECRET)], other.s()),
    "nested": lambda _log_in, _other, nested: nested.s(),
}


@pytest.mark.parametrize("call", CALLS)
def test_the_callers_error_and_the_log_do_not_show_the_secret(app, cli, caplog, call):
    caplog.set_level(logging.INFO)
    signature = CALLS[call](*(app.tasks[f"shop.{name}"] for name in ("log_in", "other", "nested")))

    @app.task(name="shop.sync", bind=True, shared=False)
    def sync(self):
        self.step.call("call", signature)

    with OutboxTest(app=app, bots={}) as kit:
        result = sync.delay()
        kit.run_for("1m")
        assert "invalid: ***" in app.outbox.task(result.id).task.error
        assert SECRET not in repr(result.get(propagate=False)) + result.traceback
        tasks = [*app.outbox.find_tasks(), *app.outbox.find_tasks(name="outbox.store_result")]
        shown = [repr(app.outbox.task(task.effect_id)) for task in tasks] + [repr(app.outbox.workflow(result.id))]
        shown += [str(cli("tasks", "show", task.task_id, *form)) for task in tasks for form in ([], ["--json"])]
        shown += [cli("tasks", "errors"), caplog.text]
    assert [text for text in shown if SECRET in text] == []


def test_the_caller_catches_the_same_class_with_its_other_attributes(app):
    @app.task(name="shop.sync", bind=True, shared=False)
    def sync(self):
        try:
            self.step.call("call", app.tasks["shop.log_in"].s(SECRET))
        except RefusedError as error:
            return [str(error), error.details, error.__cause__.args]

    with OutboxTest(app=app, bots={}) as kit:
        result = sync.delay()
        kit.run_for("1m")
        assert result.get() == ["invalid: ***", {"sent": ["***"], "code": 7}, ["***"]]


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_secret_is_masked_in_values_of_any_type(serializer):
    app = Celery(set_as_current=False, accept_content=["json", "pickle"])
    quoted = 'say "it\'s" \\ é'
    error = RefusedError(quoted, Response(f"https://example.com/?key={SECRET}"))
    error.args += (SECRET.encode(), 482913, "x" * 995 + SECRET)
    error.add_note(f"with {SECRET}")
    text = encode_error(app, serializer, error, hidden=[SECRET, quoted, "482913"])
    copy = decode_error(app, serializer, text)
    assert SECRET[:5] not in text
    assert list(map(str, copy.args)) == ["***", "b'***'", "***", "x" * 995 + "***"]
    assert (copy.details.url, copy.details.status_code) == ("https://example.com/?key=***", 401)
    assert copy.__notes__ == ["with ***"]


def test_each_message_of_a_cause_is_listed_without_its_secret(app, cli):
    @app.task(name="shop.pay", shared=False)
    def pay(reason, token):
        raise ValueError(f"{reason}: {token}")

    with OutboxTest(app=app, bots={}) as kit:
        for reason in ("expired", "stolen", "expired"):
            pay.delay(reason, SECRET)
        kit.drain_and_run_all()
        (group,) = cli("tasks", "errors", "--json")["groups"]
        listed = [(message["error"], message["tasks"]) for message in group["messages"]]
        assert listed == [("ValueError: expired: ***", 2), ("ValueError: stolen: ***", 1)]
        assert "1 task: ValueError: stolen: ***" in cli("tasks", "errors")
