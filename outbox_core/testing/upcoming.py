"""Find the times to which the test kit must move its clock, because work can then continue."""

from __future__ import annotations

from bisect import bisect_left
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.indexes import LIVE_STATES
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.local.memory.tables import LAST
from outbox_core.local.memory.values import order

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator
    from datetime import datetime

    from outbox_core.local import LocalOutbox
    from outbox_core.local.memory.values import Document


def is_held(effect: StoredEffect) -> bool:
    """Return whether a workflow is held, because its code no longer reaches the step in which it waits."""
    return bool(effect.is_suspended and effect.open_wait and effect.open_wait.held_at)


def _effects_after(outbox: LocalOutbox, field: str, query: Document, after: datetime | None) -> Iterator[StoredEffect]:
    """Yield the matching effects in the order of a time field. With `after`, only those in which it is later."""
    entries = outbox.twin.storage.table(EFFECTS).view({**query, field: {"$type": "date"}}, [field])
    start = bisect_left(entries, (order(after), LAST))
    return (StoredEffect(entries[at][-1]) for at in range(start, len(entries)))


def call_times(outbox: LocalOutbox, after: datetime | None, unless_held: Container[str] = ()) -> list[datetime]:
    """Return when the first call and the first deadline are due, without the held calls in `unless_held`."""
    with outbox.twin.storage.lock:
        live = _effects_after(outbox, "not_before", {"state": {"$in": LIVE_STATES}}, after)
        calls = (one.not_before for one in live if not (one.effect_id in unless_held and is_held(one)))
        limited = _effects_after(outbox, DEADLINE_AT, {}, after)
        deadlines = (one.deadline_at for one in limited if one.is_unfinished or one.is_continued)
        return _first(calls) + _first(deadlines)


def undo_times(outbox: LocalOutbox, now: datetime) -> list[datetime]:
    """Return the next deadline of a call that has an undo, or that has kept it after failing."""
    with outbox.twin.storage.lock:
        query = {"$or": [{"has_undo": True}, {"state": "failed"}]}
        return _first(one.deadline_at for one in _effects_after(outbox, DEADLINE_AT, query, now))


def _first(times: Iterable[datetime | None]) -> list[datetime]:
    return list(islice(filter(None, times), 1))


def observer_retries(outbox: LocalOutbox, now: datetime) -> list[datetime]:
    """Return when the observers that have failed are tried again."""
    automatic = {observer.consumer_id for observer in outbox.runtime.observers if observer.all_tenants}
    consumers = outbox.twin.storage.documents("lifecycle_consumer_cursors").values()
    failing = [one["failing"] for one in consumers if one["consumer_id"] in automatic and one.get("failing")]
    return [one["next_attempt_at"] for one in failing if one["next_attempt_at"] > now]


def permit_times(outbox: LocalOutbox, now: datetime) -> list[datetime]:
    """Return when limits will let waiting effects start."""
    waits: list[float] = []
    for queue, tenant_ids in outbox.twin.due_queues().items():
        if until := outbox.closed_queues.until(queue):
            waits.append((until - now).total_seconds())
        elif queue and (admission := Admission.of(outbox.store, outbox.runtime, queue)):
            waits += map(admission.time_to_start, tenant_ids)
    return [now + timedelta(seconds=wait_s) for wait_s in waits if wait_s]


def occurrences(outbox: LocalOutbox) -> list[datetime]:
    """Return when each schedule is next due: a task's at `fire_at`, and an event's at `check_at`."""
    return [one.get("fire_at") or one["check_at"] for one in outbox.twin.storage.documents("schedules").values()]


def pause_ends(outbox: LocalOutbox) -> list[datetime]:
    """Return when the pauses with a time limit end."""
    pauses = outbox.paused() if outbox.twin.has("pauses") else []
    return [pause.until for pause in pauses if pause.until]
