"""Project the size on disk that the last hour's rate leads to."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.limits import DONE_TTL, RUN_TTL
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.operations.health.store.storage import EVENTS

if TYPE_CHECKING:
    from outbox_core.operations.health.store.storage import Finished, Storage
    from outbox_core.tasks.registry import Tasks

_HOUR = timedelta(hours=1)
_DAY = timedelta(days=1)
_KEPT_TASK_BYTES = 500
_KEPT_RUN_BYTES = 220
"""What remains of a task that keeps its id, and of its launch's run record, from its retention's end to the week's."""


def describe_storage(storage: Storage, tasks: Tasks, event_retention: timedelta | None) -> str:
    """Return the text of the doctor's check."""
    used = sum(size.allocated for size in storage.sizes.values())
    finished = sum(one.weight for one in storage.finished if not one.has_called_task)
    history = projected_work(storage, tasks) + projected_events(storage, event_retention or timedelta(0))
    text = (
        f"{_megabytes(used)} in use; {finished:,.0f} finished in the last hour, "
        f"so the projected size of the history is {_megabytes(history)}"
    )
    if storage.events and not event_retention:
        text += f"; events add {_megabytes(projected_events(storage, _DAY))} a day, without OUTBOX_EVENT_RETENTION"
    return text


def projected_work(storage: Storage, tasks: Tasks) -> float:
    """Return the bytes of finished work. Workers' settings may differ, so its stored retention takes precedence."""
    stored_retentions = {one.name: one.keep for one in reversed(storage.finished) if not one.is_launch}
    total = 0.0
    for one in storage.finished:
        keep = one.keep
        if one.has_called_task:
            handler = tasks.get(one.name)
            keep = stored_retentions.get(one.name, handler.keep if handler else DONE_TTL)
        total += one.weight * (_of_effect(storage, one, keep) + _of_run(storage, one, keep))
    return total


def projected_events(storage: Storage, period: timedelta) -> float:
    """Return the bytes that events and their journal add in a period."""
    hourly = storage.sizes[EVENTS].on_disk(storage.event_bytes)
    hourly += storage.events * _share(storage, "drain_journal", EVENTS)
    return hourly * (period / _HOUR)


def _of_effect(storage: Storage, effect: Finished, keep: timedelta) -> float:
    """Return the bytes that one such effect an hour leads to."""
    effects = storage.sizes[EFFECTS]
    shares = (_share(storage, name, EFFECTS) for name in ("chunks", "chords", "task_output"))
    whole = effects.on_disk(effect.size) + sum(shares)
    return _over_a_week(whole, keep, effects.on_disk(_KEPT_TASK_BYTES) if effect.keeps_id else 0)


def _of_run(storage: Storage, effect: Finished, keep: timedelta) -> float:
    """Return the bytes that its run record adds to those."""
    if not effect.is_launch:
        return 0
    runs = storage.sizes[RUNS]
    whole = runs.on_disk(runs.average)
    if effect.has_called_task or effect.is_webhook:
        return _over_a_week(whole, keep, runs.on_disk(_KEPT_RUN_BYTES))
    return whole * (RUN_TTL / _HOUR)


def _over_a_week(whole: float, keep: timedelta, remainder: float) -> float:
    return whole * (keep / _HOUR) + remainder * ((DONE_TTL - keep) / _HOUR)


def _share(storage: Storage, collection: str, owners: str) -> float:
    """Return a collection's bytes on disk for each document of another."""
    size = storage.sizes[collection]
    return size.on_disk(size.uncompressed) / max(storage.sizes[owners].documents, 1)


def _megabytes(size: float) -> str:
    return f"{size / 1e6:,.1f} MB"
