"""Under `until="finished"`, a call keeps its permit from its first start until it has finished."""

from datetime import timedelta

import pytest
from celery import group

from outbox_core import Batch, ConfigurationError, InvalidInputError, Limit, bot
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sql.rows import decode_row, encode_row
from outbox_core.tasks.task import remote_task

pytestmark = [pytest.mark.promise("F08"), pytest.mark.usefixtures("own_limits")]

DAY = 86_400
SCOPES = {"whole": {}, "per tenant": {"per_tenant": True}, "per key": {"per_key": True}}


class Imports:
    """A task with one permit, whose argument names the code that it runs."""

    def __init__(self, app, kit, *others, **scope):
        self.app, self.kit = app, kit
        self.began_at = kit.now
        self.starts = {}
        self.code = {}
        self.limit = Limit("imports", concurrency=1, until="finished", **scope)
        self.use = self.limit.using(key=lambda _name, key="a": key) if self.limit.per_key else self.limit

        @app.task(name="load", bind=True, limit=[self.use, *others])
        def load(task, name, key="a"):  # noqa: ARG001 - for the key function
            self.starts.setdefault(name, round((kit.now - self.began_at).total_seconds()))
            return self.code.get(name, print)(task)

        @app.task(name="nap", bind=True)
        def nap(task):
            task.step.sleep("nap", DAY)

        self.load, self.nap = load, nap

    def send(self, name, code=None, **options):
        if code:
            self.code[name] = code
        return self.load.apply_async((name,), **options)

    def run(self):
        self.kit.run_to_the_end("5d")
        return self.starts

    def holder(self, **options):
        """Start a call that waits for ever, and leave another waiting for its permit."""
        first = self.send("first", lambda task: task.step.wait_for("go"), **options)
        self.send("second")
        self.kit.run_for("1m")
        assert self.starts == {"first": 0}
        return first


@pytest.fixture(params=SCOPES)
def imports(request, app, kit):
    return Imports(app, kit, **SCOPES[request.param])


@pytest.fixture
def by_key(app, kit):
    return Imports(app, kit, per_key=True)


def _retry(task):
    if not task.request.retries:
        raise task.retry(countdown=DAY)


def _undo(task):
    task.step.add_undo("rent", task.app.tasks["nap"].si())
    raise OSError


LASTING_A_DAY = {
    "sleep": lambda task: task.step.sleep("rest", DAY),
    "call": lambda task: task.step.call("inner", task.app.tasks["nap"].si()),
    "retry": _retry,
    "replace": lambda task: task.replace(task.app.tasks["nap"].si()),
    "replace by itself": lambda task: task.replace(task.si("again")),
    "undo": _undo,
}


@pytest.mark.long_variants
@pytest.mark.parametrize("how", LASTING_A_DAY)
def test_the_next_call_starts_when_the_first_has_finished(imports, how):
    imports.code["again"] = LASTING_A_DAY["sleep"]
    imports.send("first", LASTING_A_DAY[how])
    imports.send("second")
    imports.send("third")
    assert [one for one in imports.run().items() if one[0] != "again"] == [
        ("first", 0),
        ("second", DAY),
        ("third", DAY),
    ]


@pytest.mark.long_variants
@pytest.mark.parametrize("how", ["revoke", "cancel", "terminate"])
def test_a_stop_frees_the_permit_at_once(imports, cli, how):
    first = imports.holder()
    if how == "revoke":
        first.revoke()
    else:
        cli("tasks", how, first.id, "--why=a test")
    imports.kit.run_for("2s")
    assert "second" in imports.starts


def test_a_deadline_frees_the_permit(by_key):
    by_key.holder(deadline="1h")
    assert 3_600 <= by_key.run()["second"] <= 3_602


def test_the_sweep_keeps_the_limiter_of_a_suspended_call(by_key, kit):
    by_key.holder()
    sweep_limits(kit.outbox.store, kit.outbox.runtime, ())
    kit.run_for("2m")
    assert "second" not in by_key.starts


@pytest.mark.long
def test_an_operators_retry_needs_a_new_permit(by_key, cli):
    failed = by_key.send("first", lambda task: task.step.run("one", int, "1") / 0)
    by_key.send("second", LASTING_A_DAY["sleep"])
    by_key.kit.run_for("1m")
    by_key.code["first"] = lambda task: task.step.run("one", int, "1")
    del by_key.starts["first"]
    cli("tasks", "retry", failed.id, "--why=a test")
    assert by_key.run() == {"second": 0, "first": DAY}


def test_a_call_that_is_retried_at_once_does_not_wait_for_its_former_permit(by_key, cli):
    failed = by_key.send("first", lambda _task: 1 / 0)
    by_key.kit.drain_and_run_all()
    by_key.code["first"] = print
    cli("tasks", "retry", failed.id, "--why=a test")
    by_key.kit.drain_and_run_all()
    assert failed.successful()


def test_a_call_that_an_operator_has_retried_starts_before_a_newer_one(by_key, cli):
    failed = by_key.send("first", lambda _task: 1 / 0)
    by_key.kit.run_for("1s")
    by_key.starts.clear()
    by_key.code["first"] = LASTING_A_DAY["sleep"]
    cli("tasks", "retry", failed.id, "--why=a test")
    by_key.send("second", LASTING_A_DAY["sleep"])
    by_key.kit.run_for("1m")
    assert list(by_key.starts) == ["first"]


@pytest.mark.long
def test_a_retry_with_another_key_frees_the_permit_at_once(by_key):
    def move(task):
        task.step.sleep("rest", 3_600)
        raise task.retry(args=("moved", "b"), countdown=3_600)

    by_key.send("first", move)
    by_key.send("second")
    assert by_key.run()["second"] == 3_600


@pytest.mark.long
def test_a_restart_of_the_caller_frees_the_permit_at_once(app, imports, cli):
    @app.task(name="caller", bind=True)
    def caller(task):
        task.step.run("begin", print)
        task.step.call("inner", imports.nap.si() if imports.starts else imports.load.si("first").set(task_id="held"))

    imports.code["first"] = lambda _task: 1 / 0
    failed = caller.delay()
    imports.kit.run_for("1m")
    imports.code["first"] = LASTING_A_DAY["sleep"]
    cli("tasks", "retry", "held", "--why=a test")
    imports.kit.run_for("1m")
    imports.send("second")
    imports.kit.run_for("20m")
    assert "second" not in imports.starts
    cli("tasks", "retry", failed.id, "--from-step=begin", "--why=a test")
    imports.kit.run_for("2s")
    assert "second" in imports.starts


@pytest.mark.long
def test_a_failed_call_does_not_count_while_its_caller_is_undone(app, by_key):
    @app.task(name="caller", bind=True)
    def caller(task):
        task.step.add_undo("rent", by_key.load.si("undo"))
        task.step.call("inner", by_key.load.si("first"))

    by_key.code["first"] = lambda _task: 1 / 0
    caller.delay()
    assert by_key.run() == {"first": 0, "undo": 0}


def test_a_replacement_with_another_key_exchanges_the_permits(by_key):
    by_key.code["other"] = LASTING_A_DAY["sleep"]
    by_key.load.delay("other", "b")
    by_key.send("first", lambda task: task.replace(task.si("moved", "b")))
    by_key.send("second")
    assert by_key.run() == {"other": 0, "first": 0, "second": 0, "moved": DAY}


def test_waiting_calls_reserve_nothing_that_the_holder_needs_to_resume(app, kit):
    imports = Imports(app, kit, Limit("api", concurrency=1))
    imports.send("first", lambda task: [task.step.sleep("rest", 1) for _ in range(3)])
    imports.send("second")
    assert imports.run() == {"first": 0, "second": 3}


@pytest.mark.long
def test_two_tasks_take_turns_although_their_lines_sleep(app, by_key):
    order = []

    def rest(task):
        task.step.run("note", order.append, task.name)
        task.step.sleep("rest", "10m")

    other = app.task(name="other", bind=True, limit=by_key.use)(lambda task, _name: rest(task))
    for number in range(3):
        by_key.send(f"load {number}", rest)
        other.delay("any")
    by_key.run()
    assert order[::2] == [order[0]] * 3
    assert by_key.kit.now - by_key.began_at < timedelta(minutes=60, seconds=1)


def test_a_lower_override_stops_no_call_in_progress(by_key, kit):
    kit.outbox.set_limit("imports", key="a", concurrency=2, by="ann", why="a test")
    for name, seconds in (("first", 100), ("second", 200), ("third", 0)):
        by_key.send(name, lambda task, seconds=seconds: task.step.sleep("rest", seconds))
    kit.run_for("1m")
    kit.outbox.set_limit("imports", key="a", concurrency=1, by="ann", why="a test")
    assert by_key.run() == {"first": 0, "second": 0, "third": 200}


@pytest.mark.long_variants
@pytest.mark.parametrize("how", ["by name", "SQL"])
def test_a_call_from_elsewhere_waits_for_the_permit(app, imports, how):
    imports.send("first", LASTING_A_DAY["sleep"])
    imports.kit.run_for("1s")
    if how == "SQL":
        row = encode_row([build_call(imports.load, "default", ("second",), {}, {})])
        app.outbox.tenant("default").effects.enqueue(decode_row(row, timedelta(0)))
    else:
        remote_task(app, "load").delay("second")
    assert imports.run() == {"first": 0, "second": DAY}


def _refused_once(task):
    task.step.run("begin", print)
    if not task.request.retries:
        task.hold_limit(3_600, limit=task.limit[0])
        raise task.retry(countdown=0)
    task.step.sleep("rest", 60)


def test_a_hold_stops_the_call_that_has_the_permit(imports):
    imports.send("first", _refused_once)
    imports.send("second")
    assert 3_660 <= imports.run()["second"] <= 3_662


def test_a_hold_of_one_key_delays_no_other_and_uses_no_other_limit(app, kit):
    imports = Imports(app, kit, Limit("api", rate_limit="1/m"), per_key=True)
    imports.code |= {"first": _refused_once, "other": lambda task: task.step.sleep("rest", 1)}
    first = imports.load.delay("first")
    other = imports.load.delay("other", "b")
    kit.run_for("125s")
    assert (first.ready(), other.ready()) == (False, True)


def test_an_operator_holds_and_releases_a_call_in_progress(imports, cli):
    first = imports.holder()
    cli("limits", "hold", "imports", "--for=1h", "--why=a test")
    imports.kit.outbox.signal(first.id, "go")
    imports.kit.run_for("10m")
    assert not first.ready()
    assert "outbox limits release imports" in cli("tasks", "show", first.id)
    cli("limits", "release", "imports", "--why=a test")
    imports.kit.run_for("2s")
    assert first.successful()


def test_releasing_a_tasks_hold_wakes_its_call(imports, cli):
    first = imports.send("first", _refused_once)
    imports.kit.run_for("10m")
    assert not first.ready()
    cli("limits", "release", "imports", "--why=a test")
    imports.kit.run_for("62s")
    assert first.successful()


# Bad input


@pytest.mark.parametrize(
    ("values", "says"),
    [
        ({"until": "done", "concurrency": 1}, "until: 'done' must be \"finished\""),
        ({"until": True, "concurrency": 1}, 'until: True must be "finished"'),
        ({"until": "finished", "concurrency": 1, "rate_limit": "1/s"}, "cannot have one; use a second Limit"),
        ({"until": "finished"}, "until: needs a concurrency"),
    ],
)
def test_an_invalid_limit_is_refused(values, says):
    with pytest.raises(ConfigurationError, match=says):
        Limit("imports", **values)


def test_only_a_plain_task_can_have_such_a_limit_and_only_one(app):
    first, second = (Limit(name, concurrency=1, until="finished") for name in ("first", "second"))
    refused = {"two": {"limit": [first, second]}, "batch": {"limit": first, "batch": Batch(size=2, wait="1s")}}
    for name, options in refused.items():
        with pytest.raises(ConfigurationError, match='one limit with until="finished"'):
            app.task(name=name, **options)(lambda _calls: None).delay(1)
    with pytest.raises(ConfigurationError, match="only a task can have a limit with until"):
        bot("job", limit=first)


def _through_another_task(task):
    task.step.call("middle", task.app.tasks["middle"].si())


def _through_a_replacement(task):
    task.step.call("middle", task.app.tasks["middle"].si(replaces=True))


OWN_LIMIT = {
    "call": lambda task: task.step.call("inner", task.si("inner", "b")),
    "later in a chain": lambda task: task.step.call("inner", task.app.tasks["nap"].si() | task.si("inner")),
    "nested call": _through_another_task,
    "replacement of a called task": _through_a_replacement,
    "undo": lambda task: task.step.add_undo("rent", task.si("inner")),
}


@pytest.mark.parametrize("how", OWN_LIMIT)
def test_a_call_that_would_wait_for_its_callers_limit_is_refused(app, by_key, how):
    @app.task(name="middle", bind=True)
    def middle(task, *, replaces=False):
        inner = by_key.load.si("inner")
        return task.replace(inner) if replaces else task.step.call("inner", inner)

    first = by_key.send("first", OWN_LIMIT[how])
    by_key.send("second")
    assert by_key.run() == {"first": 0, "second": 0}
    assert "needs a permit of the limit 'imports'" in str(first.result)
    assert len(by_key.kit.effects(bot_id="load")) == 2


OTHER_KEY = {
    "call": lambda task: task.step.call("inner", task.app.tasks["write"].si()),
    "replace": lambda task: task.replace(task.app.tasks["write"].si()),
}


@pytest.mark.long
@pytest.mark.parametrize("how", OTHER_KEY)
def test_a_call_with_a_permit_and_an_ordering_key_cannot_wait_for_another_key(app, by_key, how):
    app.task(name="write", ordering_key=lambda: "b")(lambda: None)
    first = by_key.send("first", OTHER_KEY[how], ordering_key="a")
    by_key.send("second", ordering_key="b")
    assert by_key.run() == {"first": 0, "second": 0}
    assert "cannot wait for a task with an ordering key" in str(first.result)


def test_a_senders_undo_cannot_have_the_calls_limit(by_key):
    with pytest.raises(InvalidInputError, match="needs a permit of the limit 'imports'"):
        by_key.send("first", undo=by_key.load.si("undo"))
    assert by_key.kit.effects() == []


def test_a_canvas_cannot_replace_a_call_that_has_a_permit(by_key):
    first = by_key.send("first", lambda task: task.replace(group(by_key.nap.si(), by_key.nap.si())))
    by_key.run()
    assert "can be replaced only by one durable task" in str(first.result)
    assert by_key.kit.effects(bot_id="nap") == []
