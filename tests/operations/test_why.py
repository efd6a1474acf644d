"""`Outbox.task` says what a task is doing and why it has not run. `terminate` and `workers` on both stores."""

import re
from dataclasses import replace
from datetime import timedelta

import pytest

from outbox_core.common.ids import join_key
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import AccessDeniedError, EffectNotFoundError, InvalidInputError
from outbox_core.operations.tasks.progress import progress_of
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.store.results import MongoResults
from tests.engine.dispatch.helpers import terminate
from tests.harness.workers import report

pytestmark = pytest.mark.promise("O02")

OPERATOR = {"by": "ann", "why": "the bank is down"}


@pytest.fixture
def outbox(flows):
    return flows.app.outbox


def define(flows, body=lambda _self, *_args, **_kwargs: None, name="job", **options):
    return flows._task(name, body, **options)


def claim(outbox, queue=""):
    return outbox.tenant("default").effects.claim_due(
        1, worker="id of celery@one", lease=timedelta(hours=1), queue=queue, default_queue="celery"
    )


def reason(outbox, result):
    (found,) = outbox.task(result.id).reasons
    return found


def fail(_self, *_args):
    raise ValueError("declined by redis://user:hush@host")


def test_a_missing_worker_queue_or_name_is_the_reason(flows, outbox):
    result = define(flows, name="shop.send_mail").apply_async(queue="mail")
    record = outbox.store.workers.record
    assert reason(outbox, result).startswith("no worker has reported (workers without the privilege")
    record(report(stopped=True))
    assert reason(outbox, result).startswith("no worker is running: celery@one stopped")
    record(report(queues=("celery", "reports")))
    assert reason(outbox, result) == (
        "no live worker consumes its queue mail; they consume celery, reports; start one with `celery worker -Q mail`"
    )
    record(report(queues=("mail",), tasks=("shop.send_email", "shop.refund")))
    assert "no live worker has a durable task named shop.send_mail (did you mean shop.send_email?)" in reason(
        outbox, result
    )
    record(report("celery@two", tasks=("shop.send_mail",)))
    assert "add the queue to celery@two" in reason(outbox, result)
    assert reason(outbox, result) in outbox.explain("default", effect=f"default|#task|{result.id}").row.text


def test_busy_processes_are_the_reason_with_the_tasks_ahead(flows, outbox):
    job = define(flows)
    results = [job.delay() for _ in range(4)]
    job.apply_async(countdown=600)
    outbox.store.workers.record(report(running=2))
    assert "all 2 processes of celery@one are busy; 3 of its tenant's tasks are ahead" in reason(outbox, results[3])
    outbox.store.workers.record(report(running=1))
    assert reason(outbox, results[0]) == "a worker should take it shortly; it is its tenant's next task"


def test_a_user_who_may_not_read_the_workers_gets_the_other_reasons(flows, outbox, monkeypatch):
    def denied(_self):
        raise AccessDeniedError("not authorized")

    monkeypatch.setattr(type(outbox.store.workers), "all", denied)
    assert reason(outbox, define(flows).delay()).endswith("to see the workers, run `outbox schema --roles`")


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"concurrency": 1}, "it is limited to concurrency=1 across all tenants, in use by {first};"),
        ({"rate_limit": "1/h"}, "it is limited to rate_limit=1/h across all tenants, and the next start is in 60 min;"),
    ],
)
def test_a_limit_is_the_reason(flows, outbox, options, says):
    job = define(flows, **options)
    first, second = job.delay(), job.delay()
    outbox.store.workers.record(report())
    assert Admission.of(outbox.store, outbox.runtime, "#limit:job").claim(["default"], 1).claim.effects
    assert reason(outbox, second).startswith(says.format(first=first.id))


def test_the_slots_of_the_tenant_are_the_reason(flows, outbox):
    job = define(flows)
    first, second = job.delay(), job.delay()
    outbox.store.workers.record(report())
    runtime = replace(outbox.runtime, limits=replace(outbox.runtime.limits, tenant_slots=1))
    assert Admission.of(outbox.store, runtime, "").claim(["default"], 1).claim.effects
    assert reason(outbox, second).startswith(f"all slots of its tenant are in use by {first.id};")


def test_the_holder_of_the_ordering_key_is_the_reason(flows, outbox):
    job = define(flows, fail, ordering_key=lambda order: order)
    first, second = job.delay(17), job.delay(17)
    outbox.tenant("default").effects.unblock()
    assert reason(outbox, second).startswith(f"its ordering key '17' is blocked by task {first.id}, which is waiting")
    flows.work()
    assert f"blocked by the failed task {first.id}; retry or cancel" in reason(outbox, second)
    failed = outbox.task(first.id)
    assert (failed.status.startswith("failed "), failed.reasons) == (True, ())
    assert "in fail" in failed.traceback
    assert "hush" not in failed.status + failed.traceback.splitlines()[-1]


def test_a_pause_is_the_reason(flows, outbox):
    result = define(flows).delay()
    outbox.store.workers.record(report())
    outbox.pause_bot("job", **OPERATOR)
    assert re.fullmatch(r"task job was paused at .* by ann: the bank is down; lift .*", reason(outbox, result))


def test_each_kind_of_delay_is_named(flows, outbox):
    def retry(self):
        raise self.retry(countdown=600)

    later = define(flows).apply_async(countdown=600)
    unique_later = define(flows, name="single", unique_key="all").apply_async(countdown=600)
    retried = define(flows, retry, name="retry").delay()
    signalled = define(flows, lambda self: self.step.wait_for("go"), name="wait").delay()
    asleep = define(flows, lambda self: self.step.sleep("nap", "1h"), name="nap").delay()
    debounced = define(flows, name="index", debounce="10m", unique_key="all")
    merged, *_ = [debounced.delay() for _ in range(3)]
    flows.work()
    assert outbox.task(later.id).status == "scheduled to run in 10 min"
    assert reason(outbox, later).startswith("its ETA is ")
    assert reason(outbox, unique_later).startswith("its ETA is ")
    assert outbox.task(retried.id).status.startswith("waiting for retry 1 in 10 min")
    assert reason(outbox, retried).startswith("its retry delay ends at ")
    assert reason(outbox, signalled).startswith("it is waiting for the signal 'go', with no timeout")
    assert reason(outbox, asleep).startswith("it is sleeping in step 'nap' until ")
    assert reason(outbox, merged).startswith("it is debounced until ")
    assert outbox.task(merged.id).status.endswith("; 2 later calls were merged into it")
    outbox.revoke(later.id)
    assert outbox.task(later.id).reasons[0].startswith("it was revoked and will not run")


def test_suspended_runs_stay_in_the_list_of_runs(flows, outbox):
    result = define(flows, lambda self: self.step.wait_for("go")).delay()
    flows.work()
    outbox.signal(result.id, "go")
    flows.work()
    assert [one.text for one in outbox.task(result.id).explanation.row.tries] == ["suspended", "finished"]


def test_progress_arguments_and_the_result_are_shown_without_secrets(flows, outbox):
    seen = []

    def work(self, *_args, **_kwargs):
        self.update_state(state="PROGRESS", meta={"done": 3, "token": "hush"})
        seen.append(outbox.task(self.request.id).task.progress)
        return {"order": 17, "password": "hush"}

    job = define(flows, work)
    job.backend = OutboxBackend(app=flows.app)
    shown, hidden = job.delay(17, {"token": "hush"}), job.apply_async((17,), argsrepr="(...)")
    flows.work()
    assert sorted(seen) == ["PROGRESS", 'PROGRESS done=3, token="***"']
    detail = outbox.task(shown.id)
    assert detail.status.startswith("succeeded ")
    assert (detail.arguments, detail.result) == ('17, {"token": "***"}', '{"order": 17, "password": "***"}')
    assert (detail.task.progress, outbox.task(hidden.id).result) == ("", "(hidden)")


def test_progress_is_the_last_step_unless_this_run_reported_some(flows, outbox):
    def work(self):
        self.step.run("charge", lambda: 1)
        self.step.wait_for("go")

    result = define(flows, work).delay()
    flows.work()
    outbox.signal(result.id, "go")
    claim(outbox)
    stale = join_key("default", "an earlier claim")
    outbox.store.part(MongoResults).put(f"celery-task-meta-{result.id}", '{"status": "PROGRESS"}', None, stale)
    row = flows.row(result)
    assert progress_of(outbox.store, [StoredEffect(row)])[row["_id"]].startswith("finished step ")


def test_a_task_is_found_by_either_id_and_a_shared_id_needs_its_tenant(flows, outbox):
    job = define(flows)
    job.apply_async(task_id="order-17", tenant="acme")
    assert outbox.task("order-17").task.tenant_id == "acme"
    job.apply_async(task_id="order-17", tenant="zeta")
    with pytest.raises(InvalidInputError, match=r"2 tenants have a task 'order-17'.*acme, zeta"):
        outbox.task("order-17")
    assert outbox.task("order-17", "zeta").task == outbox.task("zeta|#task|order-17").task
    for missing in (("order-18",), ("order-17", "other"), ("zeta|#task|order-17", "acme")):
        with pytest.raises(EffectNotFoundError):
            outbox.task(*missing)
    for invalid in ("", "acme|event", None, "\ud800"):
        with pytest.raises(InvalidInputError):
            outbox.task(invalid)


def test_the_command_needs_a_tenant_for_anything_but_a_task(app, cli):
    result = app.task(name="job")(lambda: None).apply_async(tenant="acme", countdown=600)
    status, why, *_ = cli("explain", "task", result.id).splitlines()
    assert (status, why[:12]) == ("scheduled to run in 10 min", "- its ETA is")
    assert "tenant default has no event" in cli("explain", "event", "17", code=1)


@pytest.mark.promise("O12")
def test_only_a_running_task_is_terminated_once_and_audited(flows, outbox):
    result = define(flows, concurrency=1).delay()
    outbox.store.workers.record(report())
    assert not terminate(outbox, result.id)
    claimed = claim(outbox, "#limit:job")
    assert outbox.task(result.id).status.startswith("running on celery@one for ")
    lease_ends = flows.row(result)["not_before"]
    assert [terminate(outbox, result.id, operation) for operation in ("first", "first", "second")] == [
        True,
        True,
        False,
    ]
    row = flows.row(result)
    assert (row["state"], row["not_before"], row["terminated_claim"]) == ("claimed", lease_ends, claimed.claim_id)
    assert [(entry["edge"], entry["by"], entry["why"]) for entry in row["history"]] == [
        ("terminate", "ann", "it is stuck")
    ]
    assert [one.code for one in outbox.tenant("default").part(MongoAuditLog).rows()] == ["effect:terminated"]
    assert reason(outbox, result).startswith("it is being terminated")
    outbox.tenant("default").effects.release(claimed, [row["_id"]])
    flows.work()
    assert flows.row(result)["outcome"] == "revoked"


def test_a_silent_worker_is_not_alive_gives_way_to_its_successor_and_expires(kit, app):
    outbox = app.outbox
    outbox.store.workers.record(report())
    kit.advance(timedelta(seconds=29))
    assert [worker.alive for worker in outbox.workers()] == [True]
    kit.advance(timedelta(seconds=1))
    assert [worker.alive for worker in outbox.workers()] == [False]
    outbox.store.workers.record(report(worker_id="restarted"))
    assert [worker.worker_id for worker in outbox.workers()] == ["restarted"]
    kit.advance(timedelta(days=2))
    kit.outbox.twin.storage.expire()
    assert outbox.workers() == []
