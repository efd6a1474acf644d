"""The metrics of workflows: their durations, waits, holds and unread signals, and the count of cancelled calls."""

from contextlib import suppress

import pytest

from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.telemetry.labels import without_ids
from outbox_core.errors import ContentionError
from outbox_core.events.transaction import open_transaction
from outbox_core.operations.metrics import workflows
from outbox_core.operations.metrics.prometheus import exported, families
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from tests.operations.rows import FAILED
from tests.tasks.signals.windows import limit_window
from tests.workflows.releases import OPERATOR, Service

pytestmark = pytest.mark.promise("O04")

WAIT = "outbox_oldest_wait_seconds"
ENDED = "outbox_workflow_seconds_count"
DURATION = "outbox_workflow_seconds_sum"
CANCELLED = "outbox_cancelled_total"
UNREAD = "outbox_unread_signals"
UNREAD_AGE = "outbox_oldest_unread_signal_seconds"
HELD = "outbox_held_workflows"


def metric(outbox, name):
    """Return a metric's values by their labels, which are joined by spaces."""
    samples = (sample for family in families(exported(outbox, 20)) for sample in family.samples)
    return {" ".join(one.labels.values()): one.value for one in samples if one.name == name}


def read(flows, name):
    flows.app.outbox.runtime.meters.flush()
    return metric(flows.app.outbox, name)


def about(seconds):
    return pytest.approx(seconds, abs=10)


def order(task):
    return task.step.wait_for("courier")


def test_a_duration_spans_suspensions_and_more_replacements_than_a_task_remembers(timed, kit):
    def relay(task, left):
        task.step.sleep("rest", 100)
        raise task.replace(task.s(left - 1) if left else timed.value.si(1) | timed.value.si(2))

    timed.flow(relay).delay(12)
    timed.value.delay("not a workflow")
    kit.run_for("10m")
    assert read(timed, ENDED) == {}
    kit.run_to_the_end()
    assert read(timed, ENDED) == {"relay succeeded": 1}
    assert read(timed, DURATION) == {"relay succeeded": about(1_300)}
    buckets = read(timed, "outbox_workflow_seconds_bucket")
    assert (buckets["relay succeeded 1200.0"], buckets["relay succeeded 3500.0"]) == (0, 1)


def test_workflows_are_counted_by_outcome_and_a_cancelled_failure_does_not_end_again(flows):
    def pay(task, error):
        task.step.run("note", flows.do, error)
        if error:
            raise {"expected": KeyError, "unexpected": OSError}[error]

    task = flows.flow(pay, throws=(KeyError,))
    for error in ("", "expected", "unexpected"):
        task.delay(error)
    flows.work()
    flows.app.outbox.find_tasks(state="failed").change("cancel", **OPERATOR)
    flows.work()
    assert read(flows, ENDED) == {"pay succeeded": 1, "pay raised": 1, "pay failed": 1}
    assert read(flows, CANCELLED) == {"pay": 1}


STOPS = {
    "cancel": lambda outbox, task_id: outbox.find_tasks(task_id).change("cancel", **OPERATOR),
    "terminate": lambda outbox, task_id: outbox.find_tasks(task_id).change("terminate", **OPERATOR),
    "revoke": lambda outbox, task_id: outbox.revoke(task_id),
}


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("place", ["wait", "canvas"])
def test_a_stopped_workflow_is_counted_once(flows, stop, place):
    def ship(task):
        task.step.run("pack", flows.do, "box")
        if place == "canvas":
            raise task.replace(flows.value.si(1).set(countdown=600) | flows.value.si(2))
        order(task)

    flows.flow(ship).apply_async(task_id="one")
    flows.work()
    for _ in range(2):
        STOPS[stop](flows.app.outbox, "one")
        flows.work()
    assert read(flows, CANCELLED) == {"ship": 1, **({"value": 1} if place == "canvas" else {})}
    assert read(flows, ENDED) == {"ship cancelled": 1}
    assert read(flows, WAIT) == {}


def test_a_workflow_that_is_revoked_just_before_its_replacement_is_counted_once(flows):
    def ship(task):
        task.step.run("pack", flows.do, "box")
        flows.app.outbox.revoke("one")
        raise task.replace(flows.value.si(1) | flows.value.si(2))

    flows.flow(ship).apply_async(task_id="one")
    flows.work()
    assert read(flows, CANCELLED) == {"ship": 1, "value": 1}
    assert read(flows, ENDED) == {"ship cancelled": 1}


def test_expired_overdue_and_erased_calls_count_as_cancelled(timed, kit):
    timed.broken.add("bank")
    timed.value.apply_async(["late"], countdown=60, expires=30)
    timed.value.apply_async(["bank"], task_id="failed")
    timed.flow(order).apply_async(deadline=120)
    kit.run_for("5m")
    timed.app.outbox.find_tasks("failed").change("erase", **OPERATOR)
    assert read(timed, CANCELLED) == {"value": 2, "order": 1}
    assert read(timed, DURATION) == {"order cancelled": about(120)}


def test_a_cancellation_that_is_rolled_back_is_not_counted(flows):
    outbox = flows.app.outbox
    result = flows.value.delay(1)
    tenant = outbox.tenant("default")
    request = operator_request("ann", "test", "operation")
    with suppress(ContentionError), open_transaction(tenant, outbox.runtime) as opened:
        assert tenant.part(MongoAdministeredEffects).cancel_many(
            opened.transaction, [flows.effect_id(result.id)], request
        )
        raise ContentionError("write conflict")
    assert read(flows, CANCELLED) == {}


def test_each_kind_of_wait_is_labelled_without_its_ids(flows):
    waits = [
        lambda step, number: step.sleep(f"remind {number}", 600),
        lambda step, number: step.wait_for(f"courier-{number}"),
        lambda step, _: step.receive("next", ["add"]),
        lambda step, number: step.call(f"pack:{number}", flows.value.si(1).set(countdown=600)),
    ]

    def ship(task, kind, number):
        if number == 3:
            task.step.wait_for("start7")
        waits[kind](task.step, number)

    task = flows.flow(ship)
    for kind in range(len(waits)):
        task.delay(kind, 17)
        started = task.delay(kind, 3)
        flows.work()
        flows.app.outbox.signal(started.id, "start7")
    flows.work()
    labels = ["ship call pack:*", "ship receive next", "ship sleep remind *", "ship wait_for courier-*"]
    assert sorted(read(flows, WAIT)) == labels


def test_a_wait_keeps_its_age_when_a_run_returns_to_it_or_is_held(timed, kit):
    service = Service(timed)

    def old(step):
        service.do(step, "pack")
        step.receive("courier", ["arrived"])
        step.wait_for("signature")

    service.start(old)
    kit.advance("5m")
    service.signal("other")
    kit.advance("5m")
    assert read(timed, WAIT) == {"process receive courier": about(600)}
    service.release(lambda step: service.do(step, "new"))
    service.resume()
    kit.advance("5s")
    assert service.held_at
    assert read(timed, WAIT) == {"process receive courier": about(605)}
    service.release(old)
    service.signal("arrived")
    kit.advance("1m")
    assert read(timed, WAIT) == {"process wait_for signature": about(60)}


def test_a_workflow_counts_as_held_until_a_run_returns_to_its_wait(flows):
    service = Service(flows)
    service.start(lambda step: step.wait_for("courier"))
    assert read(flows, HELD) == {}
    service.release(lambda step: service.do(step, "new"))
    service.resume()
    assert read(flows, HELD) == {"process": 1}
    service.release(lambda step: step.wait_for("courier"))
    service.resume()
    assert read(flows, HELD) == {}


def test_the_alarms_of_ended_holds_are_neither_counted_nor_listed_beyond_the_top(app):
    outbox = app.outbox
    outbox.runtime.checks.on_failure = outbox.runtime.meters.failed_check  # As in a worker.
    waits = dict.fromkeys(("cart", "order", "refund"), "courier")

    def run():
        outbox.find_tasks(*waits).change("run", **OPERATOR)
        outbox.run_slice("default")
        outbox.flush_meters()
        overview = outbox.overview(top=1)
        return overview.alarms, [one.subject for one in overview.conditions]

    for name in waits:
        task = app.task(name=name, bind=True)(lambda self: self.step.wait_for(waits[self.name]))
        task.apply_async(task_id=name)
    outbox.run_slice("default")
    waits.update(dict.fromkeys(waits, "changed"))
    assert run() == ({"failed_check": 3}, ["workflow-changed:cart"])
    waits.update(cart="courier", order="courier")
    assert run() == ({"failed_check": 1}, ["workflow-changed:refund"])
    waits.update(refund="courier")
    assert run() == ({}, [])


@pytest.mark.parametrize("has_started", [True, False])
def test_signals_count_in_windows_and_lines_until_they_are_read(flows, monkeypatch, has_started):
    limit_window(monkeypatch, 2)
    outbox = flows.app.outbox

    def cart(task):
        task.step.sleep("closed", 600)
        while True:
            task.step.receive("next", ["add"])

    result = flows.flow(cart).delay()
    if has_started:
        flows.work()
    for number in range(5):
        outbox.signal(result.id, "add", number)
    if has_started:
        flows.work()
    assert read(flows, UNREAD) == {"cart window": 2, "outbox.signal line": 3}
    assert read(flows, UNREAD_AGE).keys() == {"cart window", "outbox.signal line"}
    outbox.revoke(result.id)
    for _ in range(5):
        flows.work()
    assert read(flows, UNREAD) == read(flows, UNREAD_AGE) == {}


def test_the_age_is_that_of_the_oldest_unread_signal(timed, kit, monkeypatch):
    limit_window(monkeypatch, 2)

    def cart(task):
        task.step.sleep("closed", "10m")
        task.step.wait_for("add")
        task.step.sleep("closed", "1d")

    result = timed.flow(cart).delay()
    for number in range(5):
        timed.app.outbox.signal(result.id, "add", number)
        kit.run_for("1m")
    assert read(timed, UNREAD_AGE) == {"cart window": about(300), "outbox.signal line": about(180)}
    kit.run_for("10m")
    assert sum(read(timed, UNREAD).values()) == 4
    assert read(timed, UNREAD_AGE)["cart window"] == about(840)


@pytest.mark.parametrize("stop", [*STOPS, "return"])
def test_the_signals_that_an_entity_leaves_as_failed_calls_count_as_errors(flows, stop):
    def cart(task, _key):
        if stop != "return":
            task.step.sleep("closed", 600)

    outbox = flows.app.outbox
    task = flows.flow(cart, unique_key=lambda key: key, unique_until="finished")
    result = task.delay("ann")
    for number in range(3):
        outbox.signal(task.s("ann"), "add", number)
    flows.work()
    if stop in STOPS:
        STOPS[stop](outbox, result.id)
    flows.work()
    assert read(flows, "outbox_tasks")["outbox.signal_entity failed"] == 3
    assert read(flows, "outbox_task_runs_total")["outbox.signal_entity error"] == 3


def test_labels_are_bounded_and_keep_the_oldest_wait(outbox, put, monkeypatch):
    monkeypatch.setattr(workflows, "MAX_STEP_LABELS", 2)
    monkeypatch.setattr(workflows, "MAX_SERIES", 1)
    for name in ("ann", "bob", "cat", "dan"):
        put(name, waits_for=f"wait_for:approval by {name}")
    put("asleep", waits_for="sleep:rest 17")
    put("other-task", name="shop.wrap", waits_for="call:paper")
    waits = metric(outbox, WAIT)
    assert len(waits) == 5
    assert waits.keys() > {"shop.ship wait_for _other", "shop.ship sleep rest *", "_other call _other"}
    assert list(waits.values()) == [pytest.approx(86_400, abs=60)] * 5


def test_signals_that_a_step_of_an_older_release_has_taken_or_that_nobody_can_read_are_not_unread(outbox, put):
    signals = {str(position): {"signal_id": str(position), "name": "add", "value": "1"} for position in range(3)}
    put("older", signals=signals, steps={"0": {"name": "add", "kind": "wait_for", "signal": 0}})
    put("undone", signals=signals, **FAILED, undone_by="undo")
    put("damaged", signals="text", steps=7, open_wait=[], waits_for=3)
    assert metric(outbox, UNREAD) == {"shop.ship window": 2}


def test_a_signal_counts_while_its_call_waits_in_a_backlog(flows, monkeypatch):
    monkeypatch.setattr(workflows, "BACKLOG", 1)
    task = flows.flow(order)
    results = [task.delay() for _ in range(3)]
    flows.app.outbox.signal(results[-1].id, "courier")
    assert read(flows, UNREAD) == {"order window": 1}
    assert read(flows, UNREAD_AGE).keys() == {"order window"}


@pytest.mark.parametrize("calls", [1, 2])
def test_a_backlog_does_not_hide_the_signals_of_other_tasks(outbox, put, monkeypatch, calls):
    monkeypatch.setattr(workflows, "BACKLOG", 1)
    monkeypatch.setattr(workflows, "EXPORT_BUDGET", 2)
    for number in range(3):
        put(f"mail-{number}", name="shop.mail")
    for number in range(calls):
        put(number, signals={"0": {"signal_id": "0", "name": "add", "value": "1"}})
    assert metric(outbox, UNREAD) == {"shop.ship window": calls}


@pytest.mark.parametrize(
    ("name", "label"),
    [
        ("wait for courier", "wait for courier"),
        ("order-17-pay", "order-*-pay"),
        ("order17", "order*"),
        ("item_ab12", "item_*"),
        ("pay:cus_9sKx2Ab", "pay:cus_*"),
        ("job abcdefab-abcd-4bcd-abcd-abcdefabcdef done", "job * done"),
        ("ask:ann.lee+shop@example.com", "ask:*"),
    ],
)
def test_ids_are_left_out_of_a_label(name, label):
    assert without_ids(name) == without_ids(label) == label
