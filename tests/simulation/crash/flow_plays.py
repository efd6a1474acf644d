"""Crash scenarios for ordering keys, limits and schedules."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta

from celery import Celery

from outbox_core import DurableTask, Limit, Outbox
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.limiters import Unused
from outbox_core.engine.model.flow import Flow
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.events.schedules import Schedule
from outbox_core.events.scheduling import fire_schedules
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.running.app_tasks import AppTasks
from outbox_core.tasks.sending.calls import build_call
from outbox_core.wiring import ProcessResources
from tests.engine.world import first_letter, run_queues
from tests.oracle.evidence import Rest
from tests.simulation.crash.plays import THING, Play, logged, nothing, rules, says
from tests.simulation.play import run_turn

_ORDER = ("a3", "a2", "a1")


def _recover(scene, actor):
    """Let every permit expire, then do a sweep's work."""
    for limiter in scene.harness.raw("limiters"):
        scene.harness.remove_raw("limiters", limiter["_id"])
    run_queues(actor.faulty, actor.runtime, scene.tenant)


def _run(scene, actor):
    run_turn(actor.store, actor.runtime)
    run_queues(actor.faulty, actor.runtime, scene.tenant)


def _in_order(scene):
    """A stalled worker can repeat an effect late, so compare the first successful runs."""
    ran = tuple(dict.fromkeys(one.effect_id.split("|")[1] for one in scene.executions if one.ended))
    if ran != _ORDER:
        yield f"the effects ran as {ran}"


def _years(scene):
    return [datetime(scene.harness.now().year - back, 1, 1, tzinfo=UTC) for back in (1, 0)]


def _fire(scene, actor):
    fixed = {"schedule_id": "s", "cron": "@yearly", "timezone": "UTC", "type": "thing", "data": {}, "catch_up": True}
    schedule, schedules = (
        Schedule(tenant_id=scene.tenant, next_at=_years(scene)[0], **fixed),
        actor.faulty.part(MongoSchedules),
    )
    if not schedules.find(scene.tenant):
        schedules.add(schedule.document("first"))
    event_ids = [schedule.event(at).event_id for at in _years(scene)]
    scene.acknowledge(event_ids, lambda: fire_schedules(actor.faulty, actor.runtime))
    schedules.remove(scene.tenant, "s")


def _play(name, promise, **options):
    bots = says(nothing, flow=Flow(ordering_key=first_letter, **options))
    fixed = {"prepare": logged(*_ORDER), "act": _run, "rules": rules(THING), "check": _in_order, "recover": _recover}
    return Play(name=name, promises=(promise,), bots=bots, **fixed)


_app = Celery("crash-flow", broker="memory://", task_cls=DurableTask, set_as_current=False)
_app.outbox = Outbox.local(bots={})


@_app.task(name="limited", shared=False, rate_limit="1/h")
def _limited():
    raise AssertionError("an expired call ran")


def _store_expired(scene):
    options = [{"task_id": task_id, "expires": datetime(2000, 1, 1, tzinfo=UTC)} for task_id in "abc"]
    scene.store.effects.enqueue([build_call(_limited, scene.tenant, (), None, one) for one in options])


def _all_expired(scene):
    if (outcomes := [row.get("outcome") for row in scene.raw("trigger_effects")]) != ["expired"] * 3:
        yield f"the calls ended as {outcomes}"


_SHARED = Limit("crash", rate_limit="1/h")
_SHARING = [_app.task(name=name, shared=False, limit=_SHARED)(nothing) for name in ("first", "second")]
_OPERATOR = {"by": "ann", "why": "a test"}


def _store_sharing(scene):
    calls = [build_call(task, scene.tenant, (0,), None, {"task_id": task.name}) for task in _SHARING]
    scene.store.effects.enqueue(calls)


def _operate(scene, actor):
    """The second task is refused and waits for its turn. Then the limit is held, changed and reset."""
    run_queues(actor.faulty, actor.runtime, scene.tenant)
    actor.store.effects.hold_limiter(_SHARED.quota.key, timedelta(hours=1), "a task")
    outbox = Outbox.local(bots={})
    outbox._resources.swap(ProcessResources(actor.faulty, actor.runtime, None, None))
    outbox.set_limit("crash", burst=5, **_OPERATOR)
    outbox.reset_limit("crash", **_OPERATOR)


def _shared_and_audited(scene):
    if (outcomes := [row.get("outcome") for row in scene.raw("trigger_effects")]) != ["delivered"] * 2:
        yield f"the calls ended as {outcomes}"
    for row in scene.harness.raw("limiters"):
        if row.get("override") and not scene.harness.raw("run_audit", code="limit:set"):
            yield "an override was not audited"


def _recover_limit(scene, actor):
    for _ in _SHARING:
        for limiter in scene.harness.raw("limiters"):
            if "override" not in limiter:
                scene.harness.remove_raw("limiters", limiter["_id"])
        run_queues(actor.faulty, actor.runtime, scene.tenant)


_alone = _app.task(name="alone", shared=False, concurrency=1)(nothing)


def _store_limited(scene):
    scene.store.effects.enqueue([build_call(_alone, scene.tenant, (0,), None, {"task_id": "left"})])


def _free_permit(scene, actor):
    """Claim a call with a permit, and free that as a worker does when it leaves the call to others."""
    admission = Admission(actor.faulty, actor.runtime, str(StoredQueue("celery", key="alone")))
    if claim := admission.claim([scene.tenant], 1).claim:
        effect_ids = [effect.effect_id for effect in claim.effects]
        unused = Unused(_alone.name, claim.claim_id, effect_ids, 0, scene.harness.now())
        actor.faulty.limiters.give_back([unused])


def _recover_claim(scene, actor):
    actor.store.effects.reclaim()
    _recover(scene, actor)


def _delivered(scene):
    if (outcomes := [row.get("outcome") for row in scene.raw("trigger_effects")]) != ["delivered"]:
        yield f"the call ended as {outcomes}"


@_app.task(name="bot", shared=False, ordering_key=lambda: "account")
def _subscribed():
    pass


def _one_task_each_in_order(scene):
    tasks = sorted((row for row in scene.raw("trigger_effects") if "origin" in row), key=lambda row: row["position"])
    if (found := [(row["origin"]["event_id"], row["state"]) for row in tasks]) != [(one, "done") for one in _ORDER]:
        yield f"the tasks are {found}"


OF_FLOW = (
    Play(
        name="ordered launches of a task",
        promises=("F03",),
        prepare=logged(*_ORDER),
        act=_run,
        rules=rules(replace(THING, rests=frozenset({Rest("done", "enqueued")}))),
        tasks=lambda _: AppTasks(_app),
        check=_one_task_each_in_order,
        recover=_recover,
    ),
    Play(
        name="a shared limit",
        promises=("F06", "F07"),
        prepare=_store_sharing,
        act=_operate,
        rules=lambda _: (),
        tasks=lambda _: AppTasks(_app),
        check=_shared_and_audited,
        recover=_recover_limit,
    ),
    Play(
        name="expired calls under a rate",
        promises=("F02",),
        prepare=_store_expired,
        act=_run,
        rules=lambda _: (),
        tasks=lambda _: AppTasks(_app),
        check=_all_expired,
        recover=_recover,
    ),
    Play(
        name="a freed permit",
        promises=("F01",),
        prepare=_store_limited,
        act=_free_permit,
        rules=lambda _: (),
        tasks=lambda _: AppTasks(_app),
        check=_delivered,
        recover=_recover_claim,
    ),
    _play("ordering key", "F03"),
    _play("ordering key with a limit", "F01", concurrency=1, per_tenant=True),
    Play(
        name="schedule",
        promises=("F05",),
        prepare=logged("a"),
        act=_fire,
        rules=rules(THING),
        bots=says(nothing),
        sent_again=True,
        must_be_sent=True,
    ),
)
