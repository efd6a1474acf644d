"""The crash scenario for erasing an event."""

from dataclasses import replace
from types import SimpleNamespace

from outbox_core.engine.model.causes import (
    SOURCE,
    caused_by_batch,
    current_cause,
    current_work,
)
from outbox_core.engine.run.running import assigned
from outbox_core.events.batch_caller import running_batch_of
from outbox_core.operations.erasing.postgres import reach_postgres
from outbox_core.operations.events.erasing import EventEraser
from outbox_core.operations.events.reading import EventReader
from outbox_core.operations.events.store.model import EventFilter
from outbox_core.operations.events.store.search import MongoEventSearch
from tests.simulation.crash.data_plays import EFFECTS, MARKER, REQUEST, _audited_once, outbox_of, tasks_that_forget
from tests.simulation.crash.plays import THING, Play, appended, nothing, rules, says, subscribe
from tests.simulation.crash.task_plays import _call, step


def _two_events(scene):
    subscribe(scene)
    appended(scene, "e1", subject=MARKER)
    appended(scene, "e2", subject="kept")


def _run_work(scene):
    for task_id, fails in (("done", False), ("failed", True)):
        calls = _call(scene, step, {"text": MARKER, "fails": fails}, task_id=task_id)
        scene.store.effects.enqueue([replace(call, trace={SOURCE: f"{scene.tenant}|e1"}) for call in calls])
    scene.actor("earlier").to_rest()


def _run_batch(scene, actor):
    """Make calls as a batch of both events does, although their launches do not name that batch."""
    effects = [
        SimpleNamespace(tenant_id=scene.tenant, event_id=one, sub_id="s", call=None, trace={}) for one in ("e1", "e2")
    ]
    work = running_batch_of(actor.faulty.tenant, [SimpleNamespace(effect=one, claim_id="claim") for one in effects])
    with assigned(current_cause, caused_by_batch(effects, "claim")), assigned(current_work, work):
        for task_id in ("first", "second", "third"):
            actor.store.effects.enqueue(_call(scene, task_id=task_id))


def _the_events_lead_to_the_call(scene):
    sources = [row["trace"][SOURCE] for row in scene.raw(EFFECTS) if row["kind"] == "task"]
    if any(event.get("batches") != list(set(sources)) for event in scene.raw("board_events")):
        yield "an event does not name its batch once"


def _erase(scene, actor):
    """Like the command, find the event by the subject that is being erased."""
    if not scene.executions:  # A scene does not inherit the executions of its preparation.
        _run_work(scene)
    outbox = outbox_of(actor)
    events = [
        found.event for found in EventReader(actor.faulty.part(MongoEventSearch), EventFilter(subject=MARKER)).matches()
    ]
    EventEraser(outbox, REQUEST, reach_postgres(outbox), dry_run=False).erase(events)


def _only_the_marker_is_gone(scene):
    for name in (EFFECTS, "board_events"):
        if MARKER in repr(scene.raw(name)):
            yield f"erased data remains in {name}"
        if "kept" not in repr(scene.raw(name)):
            yield f"another event was erased in {name}"
    yield from _audited_once(scene, "events:erased")


OF_EVENT_ERASURE = (
    Play(
        name="a batch of events makes a call",
        promises=("E63",),
        prepare=_two_events,
        act=_run_batch,
        check=_the_events_lead_to_the_call,
        rules=rules(THING),
        bots=says(nothing),
        tasks=tasks_that_forget,
        sent_again=True,
        must_be_sent=True,
    ),
    Play(
        name="erase an event",
        promises=("E63",),
        prepare=_two_events,
        act=_erase,
        check=_only_the_marker_is_gone,
        rules=rules(THING),
        bots=says(nothing),
        tasks=tasks_that_forget,
        sent_again=True,
        must_be_sent=True,
    ),
)
