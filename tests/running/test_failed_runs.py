"""A failed run explains itself, without its secrets."""

import json
import logging
import time
from datetime import timedelta
from urllib.parse import quote

import pytest

from outbox_core.common.redaction import redact_text
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.running.logs import MAX_LINE_CHARS, MAX_LINES

pytestmark = pytest.mark.promise("O12")
WHY = ("--why", "test")
logger = logging.getLogger("shop")


def parse(text):
    return json.loads(text)


def line_of(function, offset=1):
    return f"tests/running/test_failed_runs.py:{function.__code__.co_firstlineno + offset}"


def test_the_traceback_starts_at_the_task_and_the_place_is_its_innermost_own_line(app, work, cli):
    @app.task(name="load", bind=True, autoretry_for=(ValueError,), max_retries=0)
    def load(self, text):
        self.step.run("parse", parse, text)

    result = load.delay("{")
    work()
    detail = app.outbox.task(result.id)
    assert (detail.arguments, detail.task.error_at) == ('text="{"', line_of(parse))
    frames = [line for line in detail.traceback.splitlines() if line.startswith("  File")]
    assert __file__ in frames[0]
    assert [line for line in frames if "celery" in line or "outbox_core" in line] == []
    assert f"--error JSONDecodeError --error-at {line_of(parse)}" in cli("tasks", "errors")


def test_an_exception_that_is_only_passed_to_retry_has_the_place_of_that_call(app, work):
    def sync(self):
        raise self.retry(exc=ConnectionError("503"), countdown=600)

    app.task(name="sync", bind=True)(sync).delay()
    work()
    (group,) = app.outbox.find_tasks().errors().groups
    assert (group.error, group.error_at, group.retrying) == ("ConnectionError", line_of(sync), 1)


@pytest.mark.parametrize(("max_retries", "error"), [(1, "JSONDecodeError"), (0, "MaxRetriesExceededError")])
def test_a_bare_retry_has_the_place_of_the_exception_that_it_handles(app, work, max_retries, error):
    def sync(self):
        try:
            parse("{")
        except ValueError:
            self.retry(countdown=600)

    app.task(name="sync", bind=True, max_retries=max_retries)(sync).delay()
    work()
    (group,) = app.outbox.find_tasks().errors().groups
    assert (group.error, group.error_at) == (error, line_of(parse))


def test_an_error_repeats_no_secret_of_a_step_a_header_or_a_quoted_argument(app, work, cli):
    @app.task(name="fetch", bind=True)
    def fetch(self, password, headers, max_tokens):
        token = self.step.run("get token", lambda: "of-the" + "-step")
        raise ValueError(f"{token} {quote(password, safe='')} {headers[0][1]} {max_tokens}")

    result = fetch.delay("a/b c&d!", [["X-Api-Key", "of-the-header"]], 409600)
    work()
    assert app.outbox.effect(f"default|#task|{result.id}")["last_error"] == "ValueError: *** *** *** 409600"
    assert 'password="***", headers=[["X-Api-Key", "***"]], max_tokens=409600' in cli("tasks", "show", result.id)


@pytest.mark.parametrize("search", ["note=None", "note=null", "path=C:\\new\\a", "new\\a"])
def test_a_search_takes_values_as_python_writes_them(app, search):
    task = app.task(name="copy")(lambda path, note: (path, note))
    wanted = task.delay("C:\\new\\a", None)
    task.delay("C:/new/a", "None of them")
    assert [found.task_id for found in app.outbox.find_tasks(search=search)] == [wanted.id]


def test_a_task_whose_lease_has_expired_is_not_running(app, echo, mongo_harness):
    result = echo.delay()
    now = app.outbox.store.maintenance.now()
    claim = {"state": "claimed", "claim_id": "c", "claimed_by": "gone", "claimed_at": now - timedelta(minutes=2)}
    for lease_s, state in [(60, "running"), (-1, "waiting")]:
        lease = {"not_before": now + timedelta(seconds=lease_s)}
        mongo_harness.database[EFFECTS].update_one({"event_id": result.id}, {"$set": claim | lease})
        assert [task.state for task in app.outbox.find_tasks(state=state)] == [state]
        assert app.outbox.task_summary().total.running == (state == "running")
    assert "stopped renewing its lease" in " ".join(app.outbox.task(result.id).reasons)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_failure_keeps_its_own_last_lines_and_a_success_none(app, work, cli, is_async):
    def talk(fails):
        cart = []
        for number in range(100):
            logger.warning("line %d of %s %s", number, cart, "x" * 1_000)
            cart += [0] * (number == 98)
        logger.debug("not at the worker's level")
        assert not fails

    async def atalk(fails):
        talk(fails)

    task = app.task(name="talk")(atalk if is_async else talk)
    handlers = list(logging.root.handlers)
    good, bad = task.delay(fails=False), task.delay(fails=True)
    work()
    lines = app.outbox.task(bad.id).log.splitlines()
    assert (len(lines), max(map(len, lines))) == (MAX_LINES, MAX_LINE_CHARS)
    assert " WARNING line 98 of [] " in lines[-2]
    assert " WARNING line 99 of [0] " in lines[-1]
    assert "line 99" in cli("tasks", "show", bad.id)
    assert "log" not in app.outbox.effect(f"default|#task|{good.id}")
    assert logging.root.handlers == handlers


def test_a_kept_line_is_what_the_applications_filter_made_of_it(app, work, monkeypatch):
    def scrub(record):
        record.msg, record.args = "(scrubbed)", ()
        return True

    monkeypatch.setattr(logger, "filters", [scrub])
    result = app.task(name="card")(lambda: logger.error("card %s", "4242") or 1 / 0).delay()
    work()
    assert app.outbox.task(result.id).log.endswith("ERROR (scrubbed)")


def test_a_logged_exception_keeps_its_message_and_a_malformed_one_changes_no_outcome(app, work, monkeypatch):
    monkeypatch.setattr(logger, "propagate", False)
    monkeypatch.setattr(logger, "handlers", [logging.NullHandler()])

    @app.task(name="noisy", bind=True)
    def noisy(self):
        error = ValueError("real cause")
        error.add_note("a note")
        logger.error("oops", exc_info=error)
        logger.error("odd", exc_info=(ValueError, "text", None))
        raise self.retry(countdown=600)

    result = noisy.delay()
    work()
    detail = app.outbox.task(result.id)
    assert detail.task.state == "retrying"
    assert "oops (ValueError: real cause a note)" in detail.log


def test_a_numeric_secret_is_hidden_in_progress_and_in_the_error(app, work):
    app.conf.update(result_backend="outbox")
    app.backend_cls = "outbox"
    progress = []

    @app.task(name="pin", bind=True)
    def pin(self, password):
        self.update_state(state="PROGRESS", meta={"note": f"trying {password}"})
        progress.append(app.outbox.task(self.request.id).task.progress)
        raise ValueError(f"bad {password}")

    result = pin.delay(12345678)
    work()
    assert progress == ['PROGRESS note="trying ***"']
    assert app.outbox.task(result.id).task.error == "ValueError: bad ***"


@pytest.mark.parametrize(("search", "found"), [("order_id=17", 1), ("order", 1), ("YWJj==", 1), ("17", 2)])
def test_a_search_distinguishes_names_from_values(app, search, found):
    task = app.task(name="note")(lambda order_id, text: (order_id, text))
    task.delay(1, "order_id=17, x")
    task.delay(17, "YWJj==")
    assert len(app.outbox.find_tasks(search=search).page().tasks) == found


def test_no_command_and_no_line_of_the_tracer_shows_a_secret(app, work, cli, caplog):
    app.conf.update(result_backend="outbox", result_extended=True)
    app.backend_cls = "outbox"
    caplog.set_level(logging.INFO)
    secret = "hunter" + "2-of-ann"

    @app.task(name="log_in", bind=True)
    def log_in(self, source, password, *, fails):
        self.step.run("session", lambda: {"access_token": secret + "-step", "user": "ann"})
        self.step.run("note", lambda: f"used {password}")
        logger.warning("trying %s with %s", source, password)
        if fails:
            raise PermissionError(f"{password} is wrong for {source}")
        return {"api_key": secret + "-result"}

    call = log_in.si(f"sftp://ann:{secret}-url@host/stock", secret)
    log_in.apply_async(call.args, {"fails": True}, task_id="bad", link=call)
    log_in.apply_async(call.args, {"fails": False}, task_id="good")
    work()
    commands = [("tasks", "list"), ("tasks", "errors"), ("dead", "list"), ("dead", "show", "default|#task|bad")]
    for task_id in ("bad", "good"):
        commands += [("tasks", "show", task_id), ("effects", "show", task_id), ("explain", "task", task_id)]
    for words in commands:
        assert secret not in cli(*words) + json.dumps(cli(*words, "--json")), words
    assert secret not in app.outbox.effect("default|#task|bad")["log"]
    assert 'password="***"' in cli("tasks", "show", "bad")
    assert "*** is wrong for sftp://***@host/stock" in cli("tasks", "show", "bad")
    others = [logging.Formatter().format(record) for record in caplog.records if record.name != "shop"]
    assert any("raised unexpected" in line for line in others)
    assert secret not in "\n".join(others)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("GET /a?api_key=abc&page=2", "GET /a?api_key=***&page=2"),
        ("{'password': 'a b', 'user': 'ann'}", "{'password': '***', 'user': 'ann'}"),
        ('{"refresh_token": "a\\"b", "n": 1}', '{"refresh_token": "***", "n": 1}'),
        ("Authorization: Basic YW5uOnB3", "Authorization: ***"),
        ("sent Bearer abcdefghijklmnopqrstuvwxyz", "sent Bearer ***"),
        ("InvalidTokenError: it has expired", None),
        ("KeyError: 'password'", None),
        ("{'token': ['a', 'b'], 'credentials': {'pw': 'c'}}", "{'token': ***, 'credentials': ***}"),
        ('{\\"password\\": \\"a b\\", \\"n\\": 1}', '{\\"password\\": \\"***\\", \\"n\\": 1}'),
        ('password="abc def', "password=***"),
        ("f(password=ab(cd)ef)", "f(password=***)"),
        ("if token==expected:", None),
        ("cannot use azure://app:Sec~ret-9?tenant=t", "cannot use azure://app:***?tenant=t"),
        ("postgres://u:Sl/a#sh@db/x", "postgres://***@db/x"),
        ("https://host:8443/users/ann@example.com, mongodb://a:1,b:2/ and http://host: refused", None),
        ("UID=u;PWD=Odbc99;", "UID=u;PWD=***;"),
        ("[('Authorization', 'Basic YW5uOnB3')]", "[('Authorization', '***')]"),
        ("max_tokens=4096, token=4096", "max_tokens=4096, token=***"),
        ("Authorization: denied for ann", None),
        ('  File "a.py", line 3, in run\n    log_in(password=password)', None),
        ('  File "a.py", line 3, in run\n    f(token="abc")', '  File "a.py", line 3, in run\n    f(token="***")'),
    ],
)
def test_text_loses_only_the_values_of_secret_names(text, shown):
    assert redact_text(text) == (shown or text)


def test_a_run_time_leaves_out_the_wait_behind_other_claimed_tasks(app, work):
    nap = app.task(name="nap", ignore_result=True)(lambda seconds: time.sleep(seconds))  # noqa: PLW0108
    slow, quick = nap.apply_async((0.3,), task_id="a"), nap.apply_async((0,), task_id="b")
    work()
    first, second = (app.outbox.task(result.id) for result in (slow, quick))
    assert first.task.run_time.total_seconds() >= 0.3
    assert second.task.started_at >= first.task.started_at + first.task.run_time - first.task.run_time / 100
    assert second.explanation.row.tries[0].took == second.task.run_time


def test_steps_have_durations_and_a_retry_from_a_step_repeats_it_and_the_later_ones(timed, kit, cli):
    @timed.flow
    def order(self):
        for name in ("pick", "pack"):
            self.step.run(name, timed.do, name)
        self.step.sleep("rest", "1h")
        self.step.run("label", timed.do, "label")
        self.step.run("ship", timed.do, "ship")

    timed.broken.add("ship")
    result = order.delay()
    kit.run_to_the_end("2h")
    assert [step.duration.total_seconds() for step in kit.outbox.task(result.id).explanation.steps] == [0, 0, 3_600, 0]
    timed.broken.clear()
    refused = cli("tasks", "retry", result.id, "--from-step", "ship", *WHY, code=1)
    assert "no finished step 'ship'; it has finished 'pick', 'pack', 'rest', 'label'" in refused
    assert "from_step" in cli("tasks", "retry", result.id, "--from-step", "pack", "--from-start", *WHY, code=2)
    assert "1 task retried" in cli("tasks", "retry", "--error", "OSError", "--from-step", "pack", "--yes", *WHY)
    kit.run_to_the_end(7_200)
    assert timed.ran("value") == ["pick", "pack", "label", "pack", "label", "ship"]
    assert "retried from the step 'pack'" in cli("tasks", "show", result.id)
