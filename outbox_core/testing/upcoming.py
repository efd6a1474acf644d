"""Find the times to which the test kit must move its clock, because work can then continue."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.testing.ran import due_time

if TYPE_CHECKING:
    from collections.abc import Container, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.local import LocalOutbox


def is_held(effect: StoredEffect) -> bool:
    """Return whether a workflow is held, because its code no longer reaches the step in which it waits."""
    return bool(effect.is_suspended and effect.open_wait and effect.open_wait.held_at)


def call_times(stored: Sequence[StoredEffect], unless_held: Container[str] = ()) -> list[datetime]:
    """Return when calls and deadlines are due, without the held calls whose ids are in `unless_held`."""
    effects = [one for one in stored if not (one.effect_id in unless_held and is_held(one))]
    deadlines = [one.deadline_at for one in stored if one.is_unfinished or one.is_continued]
    return list(filter(None, [*map(due_time, effects), *deadlines]))


def observer_retries(outbox: LocalOutbox, now: datetime) -> list[datetime]:
    """Return when the observers that have failed are tried again."""
    automatic = {observer.consumer_id for observer in outbox.runtime.observers if observer.all_tenants}
    consumers = outbox.twin.storage.documents("lifecycle_consumer_cursors").values()
    failing = [one["failing"] for one in consumers if one["consumer_id"] in automatic and one.get("failing")]
    return [one["next_attempt_at"] for one in failing if one["next_attempt_at"] > now]


def permit_times(outbox: LocalOutbox, now: datetime) -> list[datetime]:
    """Return when limits will let waiting effects start."""
    waits: list[float] = []
    for queue, tenant_ids in outbox.store.maintenance.due_queues().items():
        if admission := Admission.of(outbox.store, outbox.runtime, queue):
            waits += map(admission.time_to_start, tenant_ids)
    return [now + timedelta(seconds=wait_s) for wait_s in waits if wait_s]


def occurrences(outbox: LocalOutbox) -> list[datetime]:
    """Return when each schedule is next due: a task's at `fire_at`, and an event's at `check_at`."""
    return [one.get("fire_at") or one["check_at"] for one in outbox.twin.storage.documents("schedules").values()]


def pause_ends(outbox: LocalOutbox) -> list[datetime]:
    """Return when the pauses with a time limit end."""
    return [pause.until for pause in outbox.paused() if pause.until]
