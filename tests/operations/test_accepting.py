"""Operators select the calls that a change has stopped, and continue them."""

from functools import partial

import pytest

from outbox_core import InvalidInputError, StrictModeError
from outbox_core.engine.model.workers import WorkerReport
from tests.operations.rows import ids
from tests.workflows.releases import OPERATOR, Service

pytestmark = [pytest.mark.promise("T17"), pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")]
YES = ("--why", "a test", "--yes")


@pytest.fixture
def service(flows):
    return Service(flows)


def charge_then(service, then, step):
    service.do(step, "charge")
    then(step)


def fail_by_check(service):
    """Start a call that fails after a step, and retry it with code that returns before that step."""
    service.start(partial(charge_then, service, lambda _: 1 / 0))
    service.release(lambda _: "new")
    service.change("retry")
    assert (service.state, "[step-not-reached:process]" in service.error) == ("failed", True)


def leave_for_others(service, monkeypatch):
    """Stop a retry as `fail_by_check` does, but beside another worker that has the task."""
    service.start(partial(charge_then, service, lambda _: 1 / 0))
    monkeypatch.setattr(service.outbox.tasks, "has_other_workers", True)
    idle = {"queues": ["celery"], "default_queue": "celery", "pool": "solo", "concurrency": 1, "running": 0}
    service.outbox.store.workers.record(WorkerReport(worker_id="other", name="other", tasks=["process"], **idle))
    service.release(lambda _: "new")
    service.change("retry")


def stopped(service):
    """Return the ids that the filter selects, which must be those of the tasks that are shown as stopped."""
    found = ids(service.outbox.find_tasks(stopped=True))
    assert found == ids(task for task in service.outbox.find_tasks() if task.stopped)
    return found


def test_the_filter_selects_only_the_stopped_calls_and_each_command_continues_its_own(service, cli):
    waits = partial(charge_then, service, lambda step: step.wait_for("review"))
    for task_id, code in {"held": waits, "waiting": waits, "broken": lambda _: 1 / 0}.items():
        service.start(code, task_id)
    fail_by_check(service)
    service.release(lambda step: service.do(step, "pay"))
    cli("tasks", "run", "held", *YES)
    service.flows.work()
    assert stopped(service) == ["held", "one"]
    assert "outbox tasks retry one --accept-changes --why" in " ".join(cli("tasks", "show", "one").split())
    assert "from the start" in cli("tasks", "retry", "one", "--accept-changes", "--from-start", *YES, code=2)
    for action in ("run", "retry"):
        assert cli("tasks", action, "--stopped", "--accept-changes", *YES, "--json")["changed"] == 1
    service.flows.work()
    assert (ids(service.outbox.find_tasks(state="succeeded")), stopped(service)) == (["held", "one"], [])


def test_a_call_is_no_longer_stopped_once_it_is_retried(service):
    fail_by_check(service)
    service.outbox.find_tasks("one").change("retry", **OPERATOR)
    assert stopped(service) == []


@pytest.mark.parametrize("state", ["pending", "claimed"])
@pytest.mark.parametrize(("task_ids", "terms"), [(["one"], {}), ([], {"stopped": True})])
def test_run_accepts_a_call_that_is_left_for_other_workers_even_between_its_tries(
    service, monkeypatch, state, task_ids, terms
):
    leave_for_others(service, monkeypatch)
    assert stopped(service) == ["one"]
    assert "outbox tasks run one --accept-changes" in " ".join(service.outbox.task("one").reasons)
    service.edit({"$set": {"state": state, "not_before": service.row.created_at}})
    query = service.outbox.find_tasks(*task_ids, **terms)
    end_the_try = lambda _: service.edit({"$set": {"state": "pending"}})  # noqa: E731
    assert query.change("run", **OPERATOR, accept_changes=True, progress=end_the_try).settled == 1
    assert stopped(service) == []
    service.flows.work()
    assert service.state == "succeeded"


def test_accepting_a_callers_retry_continues_its_stopped_call(service):
    flows = service.flows
    caller = flows._task("caller", lambda task: task.step.call("order", service.task.s().set(task_id="one")))
    service.release(partial(charge_then, service, lambda _: 1 / 0))
    caller.apply_async(task_id="caller")
    flows.work()
    service.release(lambda _: "new")
    for accept, expected in [(False, ["one"]), (True, [])]:
        service.outbox.find_tasks("caller").change("retry", **OPERATOR, accept_changes=accept)
        flows.work()
        assert stopped(service) == expected
    assert (flows.app.AsyncResult("caller").get(1), service.done) == ("new", ["charge"])


def test_a_task_that_has_called_itself_is_not_stopped_with_that_call(service):
    def code(name, step):
        if service.task.request.id == "caller":
            step.call("part", service.task.s().set(task_id="one"))
        service.do(step, name)
        raise ConnectionError

    service.start(partial(code, "charge"), "caller")
    service.release(partial(code, "pay"))
    service.outbox.find_tasks("caller").change("retry", **OPERATOR)
    service.flows.work()
    assert (ids(service.outbox.find_tasks(state="failed")), stopped(service)) == (["caller", "one"], ["one"])


def test_a_call_is_no_longer_stopped_once_it_fails_for_another_check(service):
    def code(_step):
        raise StrictModeError("another check")

    fail_by_check(service)
    service.release(code)
    service.change("retry")
    assert (service.state, stopped(service)) == ("failed", [])


def test_changed_arguments_stop_a_call_too(service):
    def mail(items, step):
        for item in items:
            service.do(step, "mail", item)
        raise ConnectionError

    service.start(partial(mail, ["ann", "bob"]))
    service.release(partial(mail, ["bob", "cy"]))
    service.change("retry")
    service.resume()
    assert ("[step-arguments-changed:process]" in service.error, stopped(service)) == (True, ["one"])
    with pytest.raises(InvalidInputError, match="either task ids or a filter"):
        service.outbox.find_tasks("one", stopped=True)
