"""A wait that finds its signal shares the write of the next step."""

import asyncio
from contextlib import suppress
from itertools import count

import pytest

from outbox_core.engine.workflows.pages import PAGE_STEPS
from outbox_core.engine.workflows.store.steps_mongo import StepWrites
from outbox_core.errors import ClaimLostError
from tests.workflows.releases import Service
from tests.workflows.small_pages import pages_of_two_steps

pytestmark = pytest.mark.promise("T13")


@pytest.fixture
def service(timed):
    return Service(timed)


@pytest.fixture
def child(timed):
    return timed._task("child", lambda _self, *args: timed.do(["child", *args]))


@pytest.fixture
def writes(monkeypatch):
    """The positions in each write of steps."""
    found = []
    record = StepWrites.record_step

    def record_step(self, claim, position, *args, earlier=None, **options):
        found.append(sorted({*(earlier or ()), position}))
        record(self, claim, position, *args, earlier=earlier, **options)

    monkeypatch.setattr(StepWrites, "record_step", record_step)
    return found


def start_with_signals(service, code, signals=1):
    service.release(code)
    service.task.apply_async(task_id="one")
    for value in range(signals):
        service.outbox.signal("one", "add", value, signal_id=f"id-{value}")
    service.flows.work()


def unread(service):
    """Return the values of the signals that a crash at this moment would leave unread."""
    workflow = service.outbox.tenant("default").effects.caller("one").workflow
    return [int(signal.value) for signal in workflow.unread_signals()]


def result(service):
    return service.task.AsyncResult("one").get(1)


def test_a_wait_is_written_with_the_reply_or_the_wait_that_follows(flows, writes):
    def code(step):
        step.reply(step.receive("next", "add"), "done")
        step.run("save", int, step.wait_for("add"))
        step.receive("next", "add")
        step.receive("next", "add")
        step.receive("next", "add")

    service = Service(flows)
    start_with_signals(service, code, 4)
    assert (writes, unread(service), service.row.open_wait.label) == ([[0, 1], [2], [3], [4, 5, 6]], [], "next #4")


@pytest.mark.parametrize("method", ["receive", "wait_for"])
def test_many_waiting_signals_take_few_writes(service, writes, method):
    def code(step):
        return [step.receive("next", "add").value if method == "receive" else step.wait_for("add") for _ in values]

    values = list(range(2 * PAGE_STEPS + 10))
    start_with_signals(service, code, len(values))
    assert (result(service), unread(service), len(writes) <= 3) == (values, [], True)


USES = {
    "time": lambda _service, step, _child: step.now(),
    "function": lambda service, step, _child: step.run("work", unread, service),
    "call outside steps": lambda _service, _step, child: child.delay(),
    "undo": lambda _service, step, child: step.add_undo("work", child.si()),
    "transaction": lambda service, step, _child: step.transaction("work", lambda _: unread(service)),
}


@pytest.mark.parametrize("use", USES)
def test_a_wait_is_stored_before_anything_else_depends_on_it(service, child, use):
    def code(step):
        step.receive("next", "add")
        before = unread(service)
        inside = USES[use](service, step, child)
        return before, inside if isinstance(inside, list) else unread(service)

    start_with_signals(service, code)
    assert result(service) == [[0], []]


def test_a_run_with_output_stores_its_wait_at_once(service):
    def code(step):
        service.task.output.write("a question")
        step.receive("next", "add")
        return unread(service)

    start_with_signals(service, code)
    assert result(service) == []


@pytest.mark.parametrize(("asks_for_time", "expected"), [(False, [[0, 1], [0, 1]]), (True, [[1], []])])
def test_an_async_task_writes_in_its_event_loop_only_for_a_call_after_the_time(timed, child, asks_for_time, expected):
    async def code(step):
        await step.receive("next", "add")
        await child.adelay(str(asks_for_time and step.now()))
        after_call = unread(service)
        if asks_for_time:
            await step.receive("next", "add")
        return after_call, unread(service)

    service = Service(timed, is_async=True)
    start_with_signals(service, code, 2)
    assert result(service) == expected


def test_a_wait_beside_another_branch_is_stored_at_once(timed):
    async def code(step):
        other = asyncio.create_task(asyncio.Event().wait())
        await step.receive("next", "add")
        other.cancel()
        return unread(service)

    service = Service(timed, is_async=True)
    start_with_signals(service, code)
    assert result(service) == []


def test_the_open_wait_is_closed_when_its_step_is_written_for_a_page(service):
    def code(step):
        for _ in range(5):
            step.receive("next", "add")
        return bool(service.row.open_wait), service.row.moved_steps

    with pages_of_two_steps():
        service.start(code)
        for value in range(5):
            service.outbox.signal("one", "add", value)
        service.flows.work()
    open_wait, moved = result(service)
    assert (open_wait, bool(moved)) == (False, True)


@pytest.mark.parametrize("ending", ["return", "raise", "replace", "call"])
def test_the_end_of_a_run_stores_its_waits(service, timed, ending):
    waiter = timed._task("waiter", lambda self: self.step.wait_for("never"))

    def code(step):
        step.receive("next", "add")
        if ending == "raise":
            raise ValueError
        if ending == "replace":
            raise service.task.replace(waiter.s())
        if ending == "call":
            step.call("call", waiter.s())

    start_with_signals(service, code, 2)
    assert unread(service) == [1]


def test_a_call_that_is_revoked_before_its_wait_is_stored_is_not_replaced(service, child):
    def code(step):
        step.receive("next", "add")
        service.outbox.revoke("one")
        raise service.task.replace(child.s())

    start_with_signals(service, code)
    assert (service.state, service.done) == ("cancelled", [])


@pytest.mark.long
def test_a_crash_before_any_write_changes_no_result(service, child, kit, monkeypatch):
    """From one write on, the run stores nothing, and its lease expires."""

    def code(step):
        seen = [step.receive("next", "add").value, step.patched("new"), step.receive("look", "other", 0)]
        step.reply(signal := step.receive("next", "add"), signal.value)
        seen += [step.wait_for("add"), step.call("call", child.s("awaited"))]
        step.call("start", child.s(step.receive("next", "add").value), wait=False)
        saved = step.receive("next", "add").value
        seen += [step.transaction("save", lambda _: saved)]
        with suppress(ZeroDivisionError):
            step.run("fail", divmod, step.receive("next", "add").value, 0)
        return [*seen, *(step.receive("next", "add", 0).value for _ in range(2))]

    write = StepWrites._write_in_run
    service.release(code)
    for crash_at in count():
        numbers, lost = count(), set()

        def write_until_crash(self, claim, *args, crash_at=crash_at, numbers=numbers, lost=lost):
            if next(numbers) == crash_at or claim.claim_id in lost:
                lost.add(claim.claim_id)
                raise ClaimLostError("the worker has crashed")
            write(self, claim, *args)

        monkeypatch.setattr(StepWrites, "_write_in_run", write_until_crash)
        call = service.task.delay()
        for value in range(8):
            service.outbox.signal(call.id, "add", value)
        kit.run_for("10m")
        assert call.get(1) == [0, True, None, 2, ["child", "awaited"], 4, 6, 7]
        assert service.done.count(["child", 3]) == crash_at + 1
        if not lost:
            break
    assert crash_at > 5
