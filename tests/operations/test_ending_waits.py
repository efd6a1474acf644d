"""An operator ends a sleep, or lets a wait for a signal time out."""

from datetime import timedelta

import pytest

from outbox_core import CallEndedError, InvalidInputError, StepTimeoutError
from outbox_core.operations.tasks.waits import WaitEnder
from tests.flower.pages import BASIC, form_of, links, loaded, serving, submit
from tests.operations.flows import start
from tests.tasks.canvas.shop import OPERATOR

pytestmark = pytest.mark.promise("T13")


def end_wait(flows, result, **options):
    return flows.app.outbox.find_tasks(result.id).change("end-wait", **OPERATOR, **options)


def refusal(flows, result, **options):
    before = flows.row(result)
    report = end_wait(flows, result, **options)
    assert (report.settled, report.failed, flows.row(result)) == (0, 1, before)
    return report.failures[flows.effect_id(result.id)]


def timing_out(self):
    try:
        return self.step.wait_for("go")
    except StepTimeoutError:
        return "timed out"


def two_waits(self):
    return [signal and signal.value for signal in (self.step.receive("next", "go", "30d") for _ in range(2))]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (lambda self: self.step.sleep("go", "30d"), None),
        (timing_out, "timed out"),
        (lambda self: self.step.receive("go", "a", timeout="30d"), None),
    ],
)
def test_each_kind_of_wait_ends_and_is_audited(flows, cli, body, expected):
    result = start(flows, body)
    assert "1 task would be woken" in cli("tasks", "end-wait", result.id, "--dry-run")
    assert "1 task woken" in cli("tasks", "end-wait", result.id, "--why", "asked by mail", "--by", "ann")
    flows.work()
    assert flows.result(result) == expected
    explanation = flows.app.outbox.task(result.id).explanation
    for actions in (explanation.asked, explanation.row.asked):
        assert [(one.what, one.by, one.why) for one in actions] == [
            ("woken from the step 'go'", "ann", "asked by mail")
        ]
    assert "its state is succeeded" in cli("tasks", "end-wait", result.id, "--why", "again", code=1)


def test_now_is_the_time_of_the_command_even_after_steps_in_pages(timed, kit):
    def flow(self):
        began = self.step.now()
        for _ in range(60):
            self.step.run("count", int)
        self.step.sleep("nap", "30d")
        return (self.step.now() - began).total_seconds()

    result = start(timed, flow)
    assert timed.row(result)["steps"]["0"]["pages"]
    kit.advance(timedelta(seconds=100))
    assert end_wait(timed, result).settled == 1
    kit.advance(timedelta(seconds=50))
    assert "over already" in refusal(timed, result)
    timed.work()
    assert timed.result(result) == 100


def test_an_earlier_signal_wins_and_a_later_one_is_left_for_the_next_wait(timed, kit):
    early = start(timed, two_waits)
    late = timed.app.tasks["flow"].delay()
    timed.work()
    kit.advance(timedelta(seconds=1))
    timed.app.outbox.signal(early.id, "go", "early")
    assert timed.app.outbox.find_tasks(step="next").change("end-wait", **OPERATOR).settled == 2
    kit.advance(timedelta(seconds=1))
    for result in (early, late):
        timed.app.outbox.signal(result.id, "go", "late")
    timed.work()
    assert [timed.result(early), timed.result(late)] == [["early", "late"], [None, "late"]]


def test_a_wait_with_close_closes_the_inbox(timed):
    result = start(timed, lambda self: [self.step.receive("next", "go", "1h", close=True), self.step.sleep("nap", 9)])
    end_wait(timed, result)
    timed.work()
    with pytest.raises(CallEndedError):
        timed.app.outbox.signal(result.id, "go")
    assert timed.app.outbox.task(result.id).explanation.steps[0].note == "timed out, so it closed the inbox"


def test_a_wait_that_began_after_the_count_is_left_alone(timed, kit):
    result = start(timed, two_waits)
    counted = end_wait(timed, result, dry_run=True)
    kit.advance(timedelta(seconds=1))
    timed.app.outbox.signal(result.id, "go")
    timed.work()
    assert "may be in another wait" in refusal(timed, result, as_of=counted.until)


def test_the_write_leaves_alone_a_task_that_has_run_since_it_was_read(flows, monkeypatch):
    result = start(flows, two_waits)
    change = WaitEnder.change

    def after_a_run(self, rows):
        flows.app.outbox.signal(result.id, "go")
        flows.work()
        return change(self, rows)

    monkeypatch.setattr(WaitEnder, "change", after_a_run)
    assert "may be in another wait" in "".join(end_wait(flows, result).failures.values())
    assert {step["until"] - step["began"] for step in flows.row(result)["steps"].values()} == {timedelta(days=30)}
    assert flows.app.outbox.task(result.id).explanation.asked == ()


def test_a_paused_task_continues_only_when_it_is_resumed(flows, cli):
    result = start(flows, timing_out)
    cli("tasks", "pause", "flow", "--why", "test", "--yes")
    assert end_wait(flows, result).settled == 1
    flows.work()
    assert flows.row(result)["state"] != "done"
    cli("tasks", "resume", "flow", "--why", "test")
    flows.work()
    assert flows.result(result) == "timed out"


@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
def test_other_tasks_and_filters_are_refused_with_a_reason(timed, echo):
    assert "its state is scheduled" in refusal(timed, echo.apply_async(countdown=60))
    code = [lambda step: step.call("child", echo.s().set(countdown=60))]
    result = start(timed, lambda self: code[0](self.step))
    assert "the tasks that it has called" in refusal(timed, result)
    code[0] = lambda step: step.receive("next", "go")
    result = timed.app.tasks["flow"].delay()
    timed.work()
    assert "expects a signal" in refusal(timed, result)
    code[0] = lambda step: step.sleep("nap", 60)
    result = timed.app.tasks["flow"].delay()
    timed.work()
    code[0] = lambda step: step.run("pay", int)
    timed.app.outbox.find_tasks(result.id).change("run", **OPERATOR)
    timed.work()
    assert "its workflow has changed" in refusal(timed, result)
    with pytest.raises(InvalidInputError, match="needs task ids, or the name of the wait"):
        timed.app.outbox.find_tasks(name="flow").change("end-wait", **OPERATOR)


@pytest.mark.long
def test_flower_ends_only_the_wait_that_its_form_has_shown(app, timed, kit):
    result = start(timed, two_waits)
    with serving(app, **BASIC) as client:
        page = loaded(client, f"/outbox/task?id={result.id}")
        assert links(page, "Run now") == []
        form, other_tab = (form_of(client, *links(page, "End the wait")) for _ in range(2))
        kit.advance(timedelta(seconds=1))
        assert "1 woken." in submit(client, form)
        timed.work()
        assert "0 woken, 1 failed." in submit(client, other_tab)
        assert len(links(loaded(client, "/outbox/tasks?state=suspended&step=next"), "End the wait")) == 1
        assert links(loaded(client, "/outbox/tasks?state=suspended"), "End the wait") == []
