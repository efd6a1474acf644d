"""Operators find waiting workflows by their step, replay them, and accept a changed path."""

from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest

from outbox_core import InvalidInputError
from outbox_core.engine.model.effect import NewTask
from outbox_core.operations.health.doctor import Doctor
from outbox_core.telemetry.metrics import ActiveAlarm
from tests.workflows.releases import OPERATOR, Service

pytestmark = [
    pytest.mark.promise("T17"),
    pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning"),
]


@pytest.fixture
def service(flows):
    return Service(flows)


def reviewed(service, step):
    service.do(step, "ask")
    service.do(step, "pay", step.wait_for("review"))


def hold(service):
    service.start(partial(reviewed, service))
    service.release(lambda step: service.do(step, "pay"))
    assert service.change("run").settled == 1
    assert service.held_at == "step 'pay'"


def ids(service, **terms):
    return sorted(task.task_id for task in service.outbox.find_tasks(**terms))


@pytest.mark.parametrize("wait", ["sleep", "wait_for"])
def test_run_replays_a_suspended_task_and_its_wait_keeps_its_time(service, wait):
    runs = []

    def code(step):
        runs.append(1)
        getattr(step, wait)("later", "3d")

    service.start(code)
    due = service.row.not_before
    assert service.change("run").settled == 1
    assert (len(runs), service.state, service.row.not_before) == (2, "suspended", due)


@pytest.mark.parametrize(
    ("terms", "count"),
    [({}, 0), ({"name": "process"}, 0), ({"state": "suspended"}, 1), ({"step": "review"}, 1)],
)
def test_a_filter_runs_suspended_tasks_only_if_it_asks_for_them(service, terms, count):
    service.start(partial(reviewed, service))
    query = service.outbox.find_tasks(**terms)
    for report in (query.change("run", **OPERATOR, dry_run=True), query.change("run", **OPERATOR)):
        assert (report.settled, "left out" in "".join(report.warnings)) == (count, not count)


def test_accepting_changes_continues_a_held_task_and_is_recorded(service):
    hold(service)
    assert service.outbox.task("one").task.held_at == "step 'pay'"
    assert service.change("run", accept_changes=True).settled == 1
    detail = service.outbox.task("one")
    assert (service.state, service.done, detail.task.held_at) == ("succeeded", ["ask", "pay"], "")
    assert [step.is_unreached for step in detail.explanation.steps] == [True, False]
    for actions in (detail.explanation.asked, detail.explanation.row.asked):
        assert sorted(action.what for action in actions) == ["continued, with its changes accepted", "made due"]


def test_after_accepting_changes_a_task_that_comes_to_its_wait_waits_again(service):
    service.start(partial(reviewed, service))
    service.signal("other", "kept")
    assert service.change("run", accept_changes=True).settled == 1
    assert (service.state, service.row.open_wait.label, len(service.row.signals)) == ("suspended", "review", 1)


@pytest.mark.parametrize("state", ["paused", "blocked"])
def test_accepting_changes_keeps_a_task_paused_or_blocked(service, state):
    hold(service)
    service.edit({"$set": {"state": state}})
    assert service.outbox.find_tasks(name="process").change("run", **OPERATOR, accept_changes=True).settled == 1
    assert (service.row.state, service.row.open_wait) == (state, None)


def test_accepting_changes_includes_a_retrying_task_with_an_open_wait(service):
    def retries(_step):
        raise service.task.retry(countdown=3600)

    service.start(partial(reviewed, service))
    service.release(retries)
    service.change("run")
    assert (service.state, ids(service, step="review")) == ("retrying", ["one"])
    service.release(lambda step: service.do(step, "pay"))
    assert service.change("run", accept_changes=True).settled == 1
    assert service.state == "succeeded"


def test_accepting_changes_only_runs_a_task_without_an_open_wait(service):
    service.task.apply_async(task_id="one", countdown=3600)
    service.task.apply_async(task_id="due")
    assert service.outbox.find_tasks(name="process").change("run", **OPERATOR, accept_changes=True).settled == 1
    assert [action.what for action in service.outbox.task("one").explanation.asked] == ["made due"]


def claim(service):
    service.edit({"$set": {"state": "claimed"}, "$unset": {"waits_for": ""}})


@pytest.mark.parametrize("terms", [{"state": "suspended"}, {"step": "review"}, {"name": "process"}])
def test_accepting_changes_waits_for_a_held_task_that_is_being_tried(service, terms):
    hold(service)
    query = service.outbox.find_tasks(**terms)
    counted = query.change("run", **OPERATOR, accept_changes=True, dry_run=True)
    claim(service)

    def end_the_try(report):
        if not report.settled:
            later = counted.until + timedelta(seconds=1)
            service.edit({"$set": {"state": "pending", "waits_for": "wait_for:review", "updated_at": later}})

    report = query.change("run", **OPERATOR, accept_changes=True, as_of=counted.until, progress=end_the_try)
    assert (counted.settled, report.settled, report.seen, service.row.open_wait) == (1, 1, 1, None)


def test_accepting_changes_leaves_the_next_wait_of_a_task_that_was_being_tried(service):
    hold(service)
    claim(service)
    next_wait = {"state": "pending", "waits_for": "wait_for:next", "open_wait.target": "wait_for:next"}
    report = service.outbox.find_tasks("one").change(
        "run", **OPERATOR, accept_changes=True, progress=lambda _: service.edit({"$set": next_wait})
    )
    assert (report.settled, report.taken, service.row.open_wait.label) == (0, 1, "next")


def test_accepting_changes_names_a_task_that_stays_claimed(service, monkeypatch):
    monkeypatch.setattr("outbox_core.operations.tasks.waits._PATIENCE_S", 0.15)
    hold(service)
    claim(service)
    report = service.outbox.find_tasks("one").change("run", **OPERATOR, accept_changes=True)
    assert (report.seen, report.failed) == (1, 1)
    assert "repeat the command" in report.failures[service.row.effect_id]


def test_accepting_changes_changes_each_task_once(service):
    for task_id in ("one", "two", "three"):
        service.start(partial(reviewed, service), task_id)
    report = service.outbox.find_tasks(step="review").change(
        "run", **OPERATOR, accept_changes=True, rate=1_000, progress=lambda _: service.flows.work()
    )
    assert (report.settled, report.seen) == (3, 3)


@pytest.mark.parametrize("action", ["cancel", "again"])
def test_only_run_and_retry_accept_changes(service, action):
    service.start(partial(reviewed, service))
    with pytest.raises(InvalidInputError, match="accept_changes: applies only"):
        service.change(action, accept_changes=True)


def broken():
    raise ConnectionError("the service is down")


def test_a_step_selects_the_tasks_that_wait_or_have_failed_in_it(service):
    name = "a.b (c)"

    def fails_again(step):
        service.do(step, name)
        step.run(name, broken)

    def waits_again(step):
        step.sleep(name, 0)
        step.sleep(name, "1d")

    service.start(lambda step: step.wait_for(name), "waits")
    service.start(waits_again, "waits-2")
    service.start(lambda step: step.run(name, broken), "fails")
    service.start(fails_again, "fails-2")
    service.start(lambda step: step.run("axb (c)", broken), "other")
    service.start(lambda step: step.wait_for(name), "cancelled")
    service.outbox.find_tasks("cancelled").change("cancel", **OPERATOR)
    assert ids(service, step=name) == ["fails", "fails-2", "waits", "waits-2"]
    assert ids(service, step=f"{name} #2") == ["fails-2", "waits-2"]
    assert ids(service, step=name, state="cancelled") == ids(service, step=".*") == ids(service, step="a") == []
    assert sum(group.count for group in service.outbox.find_tasks(step=name).errors().groups) == 2
    assert service.outbox.task("fails-2").task.error_step == f"{name} #2"


def test_a_step_does_not_select_a_task_that_has_got_past_its_failure(service):
    service.start(lambda step: step.run("send", broken))
    service.release(lambda step: (service.do(step, "send"), step.wait_for("review")))
    service.change("retry")
    assert (ids(service, step="send"), ids(service, step="review")) == ([], ["one"])
    assert service.outbox.task("one").task.error_step == ""


@pytest.mark.parametrize("step", ["", "a\nb", "a" * 50_000, 5])
def test_an_invalid_step_is_refused(service, step):
    with pytest.raises(InvalidInputError, match="step"):
        service.outbox.find_tasks(step=step)


def printed(cli, *words, code=0):
    return " ".join(cli(*words, code=code).split())


def test_the_commands_name_the_step_that_has_failed(service, cli):
    service.start(lambda step: step.run("send", broken))
    for command in (["show", "one"], ["list", "--step", "send"], ["errors", "--step", "send"]):
        assert "in step 'send': ConnectionError" in printed(cli, "tasks", *command)
    assert "in step 'send'" in printed(cli, "explain", "task", "one")


def test_the_commands_say_why_a_task_is_held_and_how_to_continue_it(service, cli):
    service.start(lambda step: step.wait_for("review", "3d"))
    timeout = service.row.not_before
    service.release(lambda step: service.do(step, "pay"))
    assert "suspended tasks were left out" in cli("tasks", "run", "--name", "process", "--why", "a test", "--yes")
    assert "1 task made due" in cli("tasks", "run", "one", "--why", "a test")
    service.flows.work()
    wait = service.outbox.task("one").explanation.wait
    assert (wait.until, wait.next_try) == (timeout, service.row.not_before)
    ways_out = ("roll back", "self.step.patched", "outbox tasks run one --accept-changes", "put the test in a step")
    for command in (["tasks", "show", "one"], ["explain", "task", "one"]):
        text = printed(cli, *command)
        assert "reached step 'pay' before its wait 'review'" in text
        assert [way for way in ("tried again", *ways_out) if way not in text] == []
    assert "signal 'review', but its run reached step 'pay'" in printed(cli, "tasks", "list")
    assert "1 task made due" in cli("tasks", "run", "--step", "review", "--accept-changes", "--why", "a test", "--yes")
    service.flows.work()
    assert "continued, with its changes accepted" in printed(cli, "tasks", "show", "one")


def test_show_has_the_skipped_wait_the_unreached_steps_and_the_patches(flows, cli):
    service = Service(flows, allow=["workflow-changed"])
    service.start(partial(reviewed, service))
    service.release(lambda step: (step.patched("limit"), service.do(step, "pay")))
    service.change("run")
    detail = cli("tasks", "show", "one", "--json")["detail"]
    assert (detail["skipped_wait"], detail["patches"]) == ("review", {"limit": False})
    text = printed(cli, "tasks", "show", "one")
    for part in ("did not return to 'review'", "ask (run, which a run need not meet)", "limit: False, the old path"):
        assert part in text


def test_doctor_names_a_task_whose_runs_are_held(service, monkeypatch):
    overview = service.outbox.overview()
    alarm = ActiveAlarm(alarm="failed_check", subject="workflow-changed:process", text="", since=None)
    monkeypatch.setattr(Doctor, "_overview", replace(overview, conditions=[alarm]))
    ((name, result),) = Doctor(service.outbox, "worker", list)._changed_workflows()
    assert (name, result.text.endswith(" process"), "--accept-changes" in result.fix) == ("workflows", True, True)


def test_doctor_shows_the_example_of_a_failed_check(service, monkeypatch):
    text = "task process did not reach step 'ask' (for example in order-17)"
    alarm = ActiveAlarm(alarm="failed_check", subject="step-not-reached:process", text=text, since=None)
    monkeypatch.setattr(Doctor, "_overview", replace(service.outbox.overview(), conditions=[alarm]))
    assert text in Doctor(service.outbox, "worker", list)._alarms().text


def hold_with_alarm(service):
    runtime = service.outbox.runtime
    runtime.checks.on_failure = runtime.meters.failed_check
    hold(service)
    runtime.meters.flush()


def test_the_summary_names_a_held_task_while_it_has_suspended_calls(service, cli):
    hold_with_alarm(service)
    notice, command, _ = printed(cli, "tasks").rsplit("`", 2)
    assert "process has missed a finished step or its wait" in notice
    assert "its run reached step 'pay'" in printed(cli, *command.split()[1:])
    assert "calls are stopped" in cli("tasks", "--queue", "celery")
    assert "calls stay suspended" not in cli("tasks", "--name", "value")
    service.change("run", accept_changes=True)
    assert "calls stay suspended" not in cli("tasks")


def test_the_alarm_leads_to_a_held_task_whose_id_another_tenant_has(service, cli):
    hold_with_alarm(service)
    service.outbox.enqueue_many([NewTask(tenant_id="acme", task_id="one", bot_id="process", message="{}")])
    (alarm,) = service.outbox.overview().conditions
    command = alarm.text.split("`")[1]
    assert "reached step 'pay' before its wait 'review'" in printed(cli, *command.split()[1:])
    assert len(alarm.text) < 200
