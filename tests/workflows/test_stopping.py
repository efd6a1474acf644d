"""Stopped means stopped, `replace` continues a task, and no wait is endless in silence."""

import pytest
from celery import chord, group
from celery.exceptions import Ignore

from outbox_core import InvalidInputError
from outbox_core.tasks.revoking import stopping
from tests.engine.workflows.store.operating import change, state

pytestmark = pytest.mark.promise("T18")


def test_a_revoked_task_stores_the_step_in_progress_and_starts_no_other(flows):
    def fulfil(self):
        self.step.run("reserve", lambda: bool(flows.app.outbox.revoke(self.request.id)))
        self.step.run("charge", flows.do, "charge")

    result = flows.flow(fulfil).delay()
    flows.work()
    row = flows.row(result)
    assert (row["outcome"], len(row["steps"]), flows.runs) == ("revoked", 1, [])


@pytest.mark.long_variants
@pytest.mark.parametrize("transactional", [False, True])
@pytest.mark.parametrize("then", ["chain", "link", "chord", "replace", "replace by a chain", "ordinary"])
def test_nothing_continues_a_run_that_ends_after_its_revocation(timed, then, transactional):
    flows = timed

    def work(self):
        flows.app.outbox.revoke(self.request.id)
        if then.startswith("replace"):
            self.replace(flows.value.si(1) | flows.value.si(2) if "chain" in then else flows.value.si(1))

    first = flows.flow(work, transactional=transactional).s().set(task_id="first")
    canvases = {
        "chain": first | flows.value.si(1),
        "link": first.clone().set(link=flows.value.si(1)),
        "chord": chord([first], flows.value.si(1)),
        "ordinary": first | flows.plain.si(1),
    }
    canvases.get(then, first).delay()
    flows.work()
    assert (flows.runs, flows.unfinished()) == ([], {})


def replaced_by_chain(flows, **options):
    def wait(self, *_):
        return flows.do(self.step.wait_for("go"))

    wait = flows.flow(wait)
    start = flows._task("start", lambda self: self.replace(wait.si().set(task_id="head") | wait.si()), **options)
    result = start.delay()
    flows.work()
    return start, result.id


@pytest.mark.parametrize("how", ["revoke", "cancel", "terminate"])
def test_stopping_a_replaced_task_stops_its_canvas(flows, how):
    _, task_id = replaced_by_chain(flows)
    if how == "revoke":
        assert flows.app.outbox.revoke(task_id)
        flows.work()
    else:
        change(flows, how, task_id)
    assert (state(flows, task_id), state(flows, "head"), flows.unfinished()) == ("cancelled", "cancelled", {})


def test_repeating_an_interrupted_revocation_reaches_the_canvas(flows, monkeypatch):
    _, task_id = replaced_by_chain(flows)
    with monkeypatch.context() as patch:
        patch.delattr(stopping, "storing_revoked")
        with pytest.raises(NameError):
            flows.app.outbox.revoke(task_id)
    assert (state(flows, task_id), state(flows, "head")) == ("cancelled", "suspended")
    flows.app.outbox.revoke(task_id)
    flows.work()
    assert (state(flows, "head"), flows.app.AsyncResult(task_id).state) == ("cancelled", "REVOKED")


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
def test_a_revoked_task_that_a_group_has_replaced_calls_no_error_links(flows):
    later = flows.value.si(1).set(countdown=600)
    start = flows._task("start", lambda self: self.replace(group(later.clone(), later.clone())))
    result = start.apply_async(link_error=flows.errback.s())
    flows.work()
    flows.app.outbox.revoke(result.id)
    flows.work()
    assert (flows.runs, flows.unfinished(), flows.app.AsyncResult(result.id).state) == ([], {}, "REVOKED")


def test_a_replaced_task_ends_when_its_canvas_is_cancelled(flows, caplog):
    _, task_id = replaced_by_chain(flows)
    flows.app.outbox.signal(task_id, "go")
    change(flows, "cancel", "head")
    assert (state(flows, task_id), flows.unfinished()) == ("cancelled", {})
    assert f"task {task_id} has ended without reading 1 of its signals" in caplog.text


def test_a_replaced_task_keeps_its_unique_key_and_takes_signals(flows):
    start, task_id = replaced_by_chain(flows, unique_key="k", unique_until="finished")
    flows.app.outbox.signal(task_id, "go", "last")
    assert start.delay().id == task_id
    flows.app.outbox.signal("head", "go", "first")
    flows.work()
    assert flows.ran("value") == ["first", "last"]
    assert start.delay().id != task_id


def test_each_replacement_has_its_own_keys_and_knows_the_signals_that_were_taken(flows):
    def bill(self):
        self.step.run("charge", lambda: flows.do(self.step.idempotency_key))
        self.step.wait_for("next")
        self.replace(self.s())

    result = flows.flow(bill).delay()
    for signal_id in ("a", "b", "a", "b"):
        flows.app.outbox.signal(result.id, "next", signal_id=signal_id)
        flows.work()
    assert len(flows.ran("value")) == len(set(flows.ran("value"))) == 3


def test_a_revocation_that_found_no_task_does_not_stop_a_later_replacement(flows):
    flows.app.outbox.revoke("loop")
    flows.become.apply_async((flows.value.s(1),), task_id="loop")
    flows.work()
    assert flows.ran("value") == [1]


def test_a_revoked_task_does_not_wait_for_its_ordering_key(flows):
    flows._task("holder", lambda self: self.step.wait_for("go")).apply_async(ordering_key="k")
    blocked, last = (flows.value.apply_async((number,), ordering_key="k") for number in (1, 2))
    flows.work()
    flows.app.outbox.revoke(blocked.id)
    flows.work()
    assert (blocked.state, flows.row(last)["state"]) == ("REVOKED", "blocked")


def ignore(_task, *_args):
    raise Ignore


@pytest.mark.parametrize("says", ["raised Ignore", "holds this ordering key"])
def test_a_call_that_cannot_end_fails_with_its_cause(flows, says):
    child = flows.flow(ignore).s() if "Ignore" in says else flows.value.si(1) | flows.value.si(2).set(ordering_key="k")
    middle = flows._task("middle", lambda self: self.step.call("child", child))
    result = flows._task("caller", lambda self: self.step.call("middle", middle.s())).apply_async(ordering_key="k")
    flows.work()
    assert says in flows.row(result)["last_error"]


def test_a_chain_fails_if_the_id_of_a_middle_task_is_taken(flows):
    flows.value.apply_async(("earlier",), task_id="welcome")
    steps = flows.value.si(1) | flows.value.si(2).set(task_id="welcome") | flows.value.si(3)
    result = steps.on_error(flows.errback.s()).delay()
    flows.work()
    assert (result.state, len(flows.ran("errback"))) == ("FAILURE", 1)
    assert flows.app.AsyncResult("welcome").result == "earlier"


def test_waiting_for_a_call_inside_its_transaction_raises_and_inside_a_batch_stores_it(flows):
    def wait(_transaction):
        with pytest.raises(InvalidInputError, match="before the transaction that called it commits"):
            (flows.value.s(1) | flows.value.s()).delay().get(5)

    flows.app.outbox.run_in_transaction("default", wait)
    with flows.app.outbox.batch():
        assert flows.value.delay(2).get(5, interval=0.01, on_interval=flows.work) == 2


def test_a_signal_that_is_never_read_is_logged(flows, caplog):
    def digest(self):
        self.step.run("mail", flows.app.outbox.signal, self.request.id, "comment")

    result = flows.flow(digest).delay()
    flows.work()
    assert f"task {result.id} has ended without reading 1 of its signals: 'comment'" in caplog.text


def test_a_shutdown_suspends_a_task_before_its_next_step(flows, monkeypatch):
    answers = iter([False, True, False])
    monkeypatch.setattr(flows.app.outbox.tasks, "is_leaving", lambda: next(answers))
    result = flows._task("pages", lambda self: [self.step.run("page", flows.do, page) for page in (1, 2)]).delay()
    flows.work()
    row = flows.row(result)
    assert (flows.ran("value"), row["claims"], row["attempts"], row["retries"]) == ([1, 2], 2, 0, 0)


@pytest.mark.parametrize("how", ["revoke", "cancel"])
def test_stopping_a_task_stops_a_replacement_that_ends_in_an_ordinary_task(flows, how):
    canvas = flows.value.si(1).set(task_id="head", countdown=600) | flows.plain.si(2)
    result = flows._task("start", lambda self: self.replace(canvas)).delay()
    flows.work()
    if how == "revoke":
        assert flows.app.outbox.revoke(result.id)
        flows.work()
    else:
        change(flows, how, result.id)
    assert (state(flows, "head"), flows.runs, flows.unfinished()) == ("cancelled", [], {})


def test_a_replaced_task_ends_when_its_ordinary_successor_is_published(flows):
    result = flows._task("start", lambda self: self.replace(flows.value.si(1) | flows.plain.si(2))).delay()
    flows.work()
    assert flows.row(result)["done_at"]
    assert not flows.app.outbox.revoke(result.id)


@pytest.mark.parametrize("shape", ["member", "nested member", "body"])
def test_a_task_replaced_by_a_chord_ends_when_the_failed_task_is_cancelled(flows, shape):
    value = flows.value
    bad = value.si("bad").set(task_id="bad")
    canvases = {
        "member": chord([bad, value.si(1)], value.si(2)),
        "nested member": chord([chord([bad, value.si(1)], value.si(2)), value.si(3)], value.si(4)),
        "body": chord([value.si(1), value.si(2)], bad | value.si(3)),
    }
    flows.broken.add("bad")
    result = flows._task("start", lambda self: self.replace(canvases[shape])).delay()
    flows.work()
    assert not flows.row(result).get("done_at")
    change(flows, "cancel", "bad")
    assert flows.row(result)["done_at"]
