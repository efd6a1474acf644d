"""The crash scenario for erasing an event."""

from dataclasses import replace
from types import SimpleNamespace

from outbox_core.effects.causes import SOURCE
from outbox_core.events.search import EventFilter
from outbox_core.operations.events.erasing import EventEraser
from outbox_core.operations.events.reading import EventReader
from tests.simulation.crash.data_plays import EFFECTS, MARKER, REQUEST, _audited_once
from tests.simulation.crash.plays import THING, Play, appended, nothing, rules, says, subscribe
from tests.simulation.crash.task_plays import _call, _tasks, step


def _two_events(scene):
    subscribe(scene)
    appended(scene, "e1", subject=MARKER)
    appended(scene, "e2", subject="kept")


def _run_work(scene):
    for task_id, fails in (("done", False), ("failed", True)):
        calls = _call(scene, step, {"text": MARKER, "fails": fails}, task_id=task_id)
        scene.store.effects.enqueue([replace(call, trace={SOURCE: f"{scene.tenant}|e1"}) for call in calls])
    scene.actor("earlier").to_rest()


def _erase(scene, actor):
    """Like the command, find the event by the subject that is being erased."""
    if not scene.executions:  # A scene does not inherit the executions of its preparation.
        _run_work(scene)
    outbox = SimpleNamespace(
        store=actor.faulty, runtime=actor.runtime, relay_backlog=lambda: None, flush_meters=lambda: None
    )
    events = [found.event for found in EventReader(actor.faulty.events, EventFilter(subject=MARKER)).matches()]
    EventEraser(outbox, REQUEST, dry_run=False).erase(events)


def _only_the_marker_is_gone(scene):
    for name in (EFFECTS, "board_events"):
        if MARKER in repr(scene.raw(name)):
            yield f"erased data remains in {name}"
        if "kept" not in repr(scene.raw(name)):
            yield f"another event was erased in {name}"
    yield from _audited_once(scene, "events:erased")


OF_EVENT_ERASURE = (
    Play(
        name="erase an event",
        promises=("E63",),
        prepare=_two_events,
        act=_erase,
        check=_only_the_marker_is_gone,
        rules=rules(THING),
        bots=says(nothing),
        tasks=_tasks,
        sent_again=True,
        must_be_sent=True,
    ),
)
