"""A call keeps the version with which it started, and runs only on code that lists that version."""

import pytest
from celery import Celery, Task, shared_task

from outbox_core import Batch, ConfigurationError, DurableTask, Limit, OutboxWarning, durable_task
from outbox_core.engine.workflows.store.steps_mongo import StepWrites
from outbox_core.errors import TransientError
from outbox_core.operations.health.doctor import Doctor
from tests.harness.apps import installed
from tests.harness.workers import report
from tests.tasks.canvas.shop import OPERATOR


def change(flows, result, action, **options):
    assert flows.app.outbox.find_tasks(result.id).change(action, **OPERATOR, **options).settled == 1


def waiting(task, name="order"):
    task.step.run("reserve", lambda: name)
    task.step.wait_for("paid")
    return task.step.version


@pytest.fixture
def writes(monkeypatch):
    """The versions that are written."""
    written, record = [], StepWrites.record_version
    monkeypatch.setattr(StepWrites, "record_version", lambda *args: written.append(args[-1]) or record(*args))
    return written


# Storing the version


def test_only_a_task_with_versions_writes_one_and_only_in_its_first_run(flows, writes):
    def declared(task):
        assert writes == [5]
        return waiting(task)

    results = [flows.flow(declared, versions=[2, 5]).delay(), flows.flow(waiting).delay()]
    flows.work()
    for result in results:
        flows.app.outbox.signal(result.id, "paid")
    flows.work()
    assert (list(map(flows.result, results)), writes) == ([5, 1], [5])


def test_the_write_outlasts_an_outage(timed, kit, monkeypatch):
    failures, record = [TransientError("no primary")] * 3, StepWrites.record_version

    def flaky(*args):
        if failures:
            raise failures.pop()
        record(*args)

    monkeypatch.setattr(StepWrites, "record_version", flaky)
    result = timed.flow(lambda task: task.step.version, versions=[2]).delay()
    (ran,) = kit.drain_and_run_all()
    assert (timed.result(result), ran.attempts, failures) == (2, 0, [])


def test_a_call_that_is_revoked_before_the_write_does_not_start(timed, kit, monkeypatch):
    record = StepWrites.record_version
    monkeypatch.setattr(StepWrites, "record_version", lambda *args: (result.revoke(), record(*args)))
    result = timed.flow(lambda _task: timed.do("charge"), versions=[1]).delay()
    kit.run_to_the_end()
    assert (result.state, timed.runs) == ("REVOKED", [])


def test_a_check_of_the_calls_writes_no_version(timed, kit, cli, writes):
    task = timed.flow(waiting)
    task.delay()
    kit.drain_and_run_all()
    kit.set_versions(task, [1, 2])
    cli("tasks", "check", "--yes")
    assert writes == []


def first_step_fails(task, flows):
    task.step.run("charge", flows.do, "bank")


def retries_itself(task, flows):
    try:
        task.step.run("charge", flows.do, "bank")
    except OSError:
        raise task.retry(countdown=60) from None


def fails_elsewhere_later(task, flows):
    if task.request.retries == 1:
        raise KeyError("outside any step")
    task.step.run("charge", flows.do, "bank")


def sleeps_first(task, _flows):
    task.step.sleep("cool off", 60)


def waits_first(task, _flows):
    task.step.wait_for("paid")


@pytest.mark.long_variants
@pytest.mark.parametrize("options", [{}, {"versions": [1]}])
@pytest.mark.parametrize("begin", [fails_elsewhere_later, first_step_fails, retries_itself, sleeps_first, waits_first])
def test_a_started_call_keeps_its_version_through_retries_and_waits(timed, kit, begin, options):
    def order(task):
        begin(task, timed)
        return task.step.version

    timed.broken.add("bank")
    task = timed.flow(order, autoretry_for=(OSError, KeyError), default_retry_delay=60, **options)
    result = task.delay()
    kit.drain_and_run_all()
    kit.set_versions(task, [1, 2])
    timed.broken.clear()
    kit.outbox.signal(result.id, "paid")
    kit.run_to_the_end()
    assert timed.result(result) == 1


def test_a_task_without_steps_keeps_its_declared_version_in_a_retry(timed, kit):
    def poll(task):
        if not task.request.retries:
            raise task.retry(countdown=60)
        return task.step.version

    task = timed.flow(poll, versions=[1])
    result = task.delay()
    kit.drain_and_run_all()
    kit.set_versions(task, [1, 2])
    kit.run_to_the_end()
    assert timed.result(result) == 1


@pytest.mark.long_variants
@pytest.mark.parametrize("options", [{}, {"versions": [1]}])
@pytest.mark.parametrize(("retry", "version"), [({"from_step": "reserve"}, 1), ({}, 1), ({"from_start": True}, 2)])
def test_only_a_retry_from_the_start_takes_the_newest_version(flows, monkeypatch, retry, version, options):
    def order(task):
        task.step.run("reserve", flows.do, "seat")
        flows.do("bank")
        return task.step.version

    flows.broken.add("bank")
    task = flows.flow(order, **options)
    result = task.delay()
    flows.work()
    flows.broken.clear()
    monkeypatch.setattr(task, "outbox_versions", (1, 2))
    change(flows, result, "retry", **retry)
    flows.work()
    assert flows.result(result) == version


def test_a_replacement_and_a_called_workflow_have_their_own_versions(timed, kit):
    def child(task):
        return task.step.version

    def parent(task, *earlier):
        if earlier:
            return [*earlier, task.step.version]
        task.step.wait_for("paid")
        raise task.replace(task.s(task.step.version, task.step.call("child", called.s())))

    called, task = timed.flow(child, versions=[7]), timed.flow(parent, versions=[1])
    result = task.delay()
    kit.drain_and_run_all()
    kit.set_versions(task, [1, 2])
    kit.outbox.signal(result.id, "paid")
    kit.run_to_the_end()
    assert timed.result(result) == [1, 7, 2]


def test_a_retried_caller_reruns_its_failed_child_in_the_childs_version(timed, kit):
    def child(task):
        return [task.step.version, timed.do("bank")]

    timed.broken.add("bank")
    called = timed.flow(child, versions=[1])
    result = timed.flow(lambda task: task.step.call("child", called.s())).delay()
    kit.run_to_the_end()
    timed.broken.clear()
    kit.set_versions(called, [1, 2])
    change(timed, result, "retry")
    kit.run_to_the_end()
    assert timed.result(result) == [1, "bank"]


@pytest.mark.parametrize("options", [{}, {"debounce": 5}])
def test_merged_calls_take_the_version_of_their_start(timed, kit, options):
    task = timed.flow(lambda task: task.step.version, versions=[1], unique_key="key", **options)
    result = task.delay()
    kit.set_versions(task, [2])
    assert task.delay().id == result.id
    kit.run_to_the_end()
    assert timed.result(result) == 2


# A version that the code does not list

FEATURES = {
    "plain": {},
    "concurrency": {"concurrency": 1, "per_tenant": True},
    "rate": {"rate_limit": "10/s"},
    "limit per key": {"limit": Limit("versions-customers", concurrency=1, per_key=True).using(key=lambda name: name)},
    "lasting limit": {"limit": Limit("versions-orders", concurrency=3, until="finished")},
    "ordering key": {"ordering_key": lambda name: name},
    "unique key": {"unique_key": lambda name: name, "unique_until": "finished"},
    "queue and priority": {},
}


@pytest.mark.long_variants
@pytest.mark.parametrize("feature", FEATURES)
def test_a_call_waits_until_its_version_is_listed_again(timed, kit, feature):
    task = timed.flow(waiting, **FEATURES[feature])
    route = {"queue": "mail", "priority": 3} if feature == "queue and priority" else {}
    old = task.apply_async(["ann"], tenant="acme", **route)
    kit.drain_and_run_all()
    kit.set_versions(task, [2])
    new = task.apply_async(["bob"], tenant="acme", **route)
    for result in (old, new):
        kit.outbox.signal(result.id, "paid", tenant="acme")
    with pytest.raises(AssertionError, match="a call of waiting has version 1, which is not in its `versions`"):
        kit.run_to_the_end()
    kit.run_for("30m")
    assert (old.ready(), timed.result(new)) == (False, 2)
    kit.set_versions(task, [1, 2])
    kit.drain_and_run_all()
    assert timed.result(old) == 1


@pytest.fixture
def stranded(timed, kit):
    """A due call of version 1, with an undo and a deadline, in a release that has only version 2."""

    def booking(task):
        task.step.add_undo("reserve", timed.value.si("released"))
        task.step.run("reserve", timed.do, "seat")
        task.step.sleep("cool off", 60)
        return [task.step.wait_for("paid"), task.step.run("charge", timed.do, "bank"), task.step.version]

    timed.booking = timed.flow(booking)
    result = timed.booking.apply_async(deadline="1h")
    kit.drain_and_run_all()
    kit.set_versions(timed.booking, [2])
    kit.run_for("5m")
    return result


@pytest.mark.parametrize("ending", ["revoke", "cancel", "deadline"])
def test_a_waiting_call_can_end_and_is_undone(timed, kit, stranded, ending):
    if ending == "revoke":
        stranded.revoke()
    elif ending == "cancel":
        change(timed, stranded, "cancel")
    kit.run_for("2h" if ending == "deadline" else "1m")
    assert (timed.ran("value"), stranded.ready()) == (["seat", "released"], True)


@pytest.mark.parametrize("meanwhile", ["nothing", "move", "pause"])
def test_a_waiting_call_keeps_its_signals(timed, kit, stranded, meanwhile):
    kit.outbox.signal(stranded.id, "paid", "card")
    if meanwhile == "move":
        change(timed, stranded, "move", to="mail")
    elif meanwhile == "pause":
        kit.outbox.pause_tasks("booking", **OPERATOR)
    kit.run_for("15m")
    kit.set_versions(timed.booking, [1, 2])
    if meanwhile == "pause":
        kit.drain_and_run_all()
        assert not stranded.ready()
        kit.outbox.resume_tasks("booking", **OPERATOR)
    kit.run_to_the_end()
    assert timed.result(stranded) == ["card", "bank", 1]


def test_a_waiting_call_names_its_version(kit, stranded):
    kit.outbox.store.workers.record(report(tasks=("booking",), versions={"booking": (2,)}))
    assert any("has version 1 of booking; start a worker" in one for one in kit.outbox.task(stranded.id).reasons)
    kit.outbox.store.workers.record(report("old", tasks=("booking",)))
    assert not any("no live worker" in one for one in kit.outbox.task(stranded.id).reasons)


def test_a_call_without_steps_expires_while_it_waits(timed, kit):
    def poll(task):
        raise task.retry(countdown=60)

    task = timed.flow(poll, versions=[1])
    result = task.apply_async(expires=600)
    kit.drain_and_run_all()
    kit.set_versions(task, [2])
    kit.run_for("1h")
    assert result.state == "REVOKED"


def test_waiting_does_not_cost_a_call_the_version_that_its_failed_step_implies(timed, kit):
    timed.broken.add("bank")
    task = timed.flow(lambda task: task.step.run("charge", timed.do, "bank"))
    result = task.delay()
    kit.drain_and_run_all()
    timed.broken.clear()
    kit.set_versions(task, [2])
    change(timed, result, "retry")
    kit.run_for("1h")
    assert timed.runs == []


@pytest.mark.parametrize("action", ["retry", "again"])
def test_a_call_that_starts_anew_is_not_in_the_queue_of_its_former_version(timed, kit, action):
    def order(task):
        task.step.sleep("cool off", 60)
        timed.do("bank")

    task = timed.flow(order)
    result = task.delay()
    kit.drain_and_run_all()
    kit.set_versions(task, [2])
    kit.run_for("5m")
    timed.broken.update(["bank"] if action == "retry" else [])
    kit.set_versions(task, [1, 2])
    kit.run_to_the_end()
    change(timed, result, action, from_start=action == "retry")
    rows = kit.outbox.twin.storage.documents("trigger_effects").values()
    assert [row["queue"] for row in rows if row["state"] == "pending"] == ["celery#limit:order"]


@pytest.mark.long
def test_a_workflow_with_pages_waits_for_its_version(timed, kit):
    def long(task):
        for number in range(300):
            task.step.run("item", timed.do, number)
        return waiting(task)

    task = timed.flow(long)
    result = task.delay()
    kit.drain_and_run_all()
    kit.set_versions(task, [2])
    kit.outbox.signal(result.id, "paid")
    kit.run_for("1m")
    (row,) = kit.outbox.twin.storage.documents("trigger_effects").values()
    assert row["queue"] == "celery#has-pages:#limit:long#version:1"
    kit.set_versions(task, [1, 2])
    kit.run_to_the_end()
    assert (timed.result(result), len(timed.runs)) == (1, 300)


@pytest.mark.parametrize("is_declared_here", [True, False])
def test_doctor_fails_while_a_worker_of_release_0_9_has_a_task_with_versions(app, is_declared_here):
    def findings():
        return [result for name, result in Doctor(outbox, "worker", lambda _: []).results() if name == "versions"]

    outbox = app.outbox
    outbox.ensure_schema()
    app.task(name="order", **({"versions": [1, 2]} if is_declared_here else {}))(lambda: None)
    outbox.store.workers.record(report("old", tasks=("order", "other")))
    if not is_declared_here:
        outbox.store.workers.record(report("new", tasks=("order",), versions={"order": (1, 2)}))
    assert findings() == []
    outbox.store.database["workers"].update_one({"name": "old"}, {"$unset": {"versions": ""}})
    (finding,) = findings()
    assert (finding.status, finding.text.endswith("order (old)")) == ("error", True)


# Bad input


@pytest.mark.parametrize("versions", [[], [0], [2, 1], [1, 1], [True], [1.0], ["1"], 2, "12", {1, 2}, [2**31], None])
def test_versions_are_rising_whole_numbers(app, kit, echo, versions):
    with pytest.raises(ConfigurationError, match="task order: versions: give rising whole numbers"):
        app.task(name="order", versions=versions, lazy=False)(lambda: None)
    with pytest.raises(ConfigurationError, match="task echo: versions: give rising whole numbers"):
        kit.set_versions(echo, versions)


@pytest.mark.parametrize("options", [{"transactional": True}, {"batch": Batch(size=2)}, {"base": Task}])
def test_a_task_that_cannot_have_steps_cannot_have_versions(app, kit, options):
    with pytest.raises(ConfigurationError, match="task order: versions: "):
        app.task(name="order", versions=[1], lazy=False, **options)(lambda _calls: None)
    with pytest.raises(ConfigurationError, match="set_versions: other is not a durable task"):
        kit.set_versions(app.task(name="other", **options)(lambda _calls: None), [1])


def test_a_version_is_refused_if_only_an_attribute_of_a_class_lists_versions(app, kit):
    class Order(DurableTask):
        versions = (1, 2)

    result = app.task(name="order", base=Order, bind=True)(lambda task: task.step.version).delay()
    kit.drain_and_run_all()
    assert "pass it to the task's decorator" in str(result.result)


def test_version_is_reported_in_the_decorator_and_left_alone_in_a_class(app, kit):
    class Api(DurableTask):
        version = 2
        versions = ("v1", "v2")

    with pytest.warns(OutboxWarning, match="version is not an option .did you mean versions"):
        app.task(name="order", version=2, lazy=False)(lambda: None)
    result = app.task(name="api", base=Api, bind=True)(lambda task: task.step.version).delay()
    kit.drain_and_run_all()
    assert result.get(1) == 1


@pytest.mark.parametrize("way", ["pattern", "annotation", "shared_task", "durable_task"])
def test_every_way_to_define_a_task_can_give_versions(app_settings, monkeypatch, way):
    def order(task):
        return task.step.version

    monkeypatch.setattr("celery._state._on_app_finalizers", set())  # Other apps must not get the shared tasks.
    monkeypatch.setattr("celery._state._apps", set())
    app = Celery("ways", broker="memory://", set_as_current=False)
    decorator = {"shared_task": shared_task, "durable_task": durable_task}.get(way, app.task)
    options = {} if way == "annotation" else {"versions": [1, 3]}
    app.conf.task_annotations = {} if options else {"order": {"versions": [1, 3]}}
    with installed(app, app_settings, durable=["order"]):
        decorator(name="order", bind=True, **options)(order)
        assert app.tasks["order"].apply().get() == 3
