"""Crash scenarios for staged calls and events."""

from dataclasses import replace

from outbox_core.engine.keys.staged import EVENTS_KEY
from outbox_core.engine.model.effect import Attributes
from outbox_core.events.model import NewEvent
from outbox_core.events.staged_events import relay_tenant, staging_calls
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.api import _staged_if_unique
from outbox_core.tasks.sending.calls import build_call
from outbox_core.tasks.sending.staged_calls import unblock_and_relay
from outbox_core.tasks.sending.storing import enqueue_tasks
from tests.simulation.crash.plays import THING, Play, _append, _subscribed, nothing, rules, says
from tests.simulation.crash.task_plays import _tasks, _write_card, step
from tests.simulation.crash.unique_plays import _call, _only_if_committed, _play, _stored


def _stage_call(scene, actor):
    """All tenants share the ids of receipts, and an earlier point may have left its merge open."""

    def body(transaction):
        calls = list(map(_staged_if_unique, _call(scene, "second", debounce=1, task_id=f"second@{scene.tenant}")))
        enqueue_tasks(actor.faulty, actor.runtime, calls, transaction)
        _write_card(actor, transaction)

    run_in_transaction(actor.store, actor.runtime, body)
    _merge(scene, actor)


def _stage_and_append(scene, actor):
    calls = staging_calls(
        scene.tenant, actor.runtime, [NewEvent(event_id="staged", attributes=Attributes(source="app", type="thing"))]
    )
    scene.acknowledge(["staged"], lambda: actor.store.part(MongoStagedEvents).add(calls))
    _append(scene, actor)


def _unreadable_event(scene):
    call = build_call(step, scene.tenant, ("unreadable",), None, {"task_id": "unreadable"})
    scene.store.part(MongoStagedEvents).add([replace(call, key=EVENTS_KEY)])


def _ran_as_a_task(scene):
    if [row.get("outcome") for row in scene.raw("trigger_effects")] != ["delivered"]:
        yield "the unreadable event has not run as a task"


def _merge(scene, actor):
    unblock_and_relay(actor.faulty, actor.runtime, [scene.tenant])


def _relay(_scene, actor):
    relay_tenant(actor.store, actor.runtime)


OF_STAGED = (
    _play("staged call", _stored("first"), _only_if_committed, _stage_call, recover=_merge),
    Play(
        name="append after a staged event",
        promises=("T27",),
        prepare=_subscribed,
        act=_stage_and_append,
        rules=rules(THING),
        bots=says(nothing),
        recover=_relay,
        sent_again=True,
    ),
    Play(
        name="unreadable staged event",
        promises=("T27",),
        prepare=_unreadable_event,
        act=_relay,
        rules=rules(),
        tasks=_tasks,
        check=_ran_as_a_task,
        recover=_relay,
    ),
)
