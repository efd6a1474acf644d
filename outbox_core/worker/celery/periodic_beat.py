"""What beat does under `install(app, periodic=True)`: it leaves the durable entries to the workers.

Beat fires the stored schedules of those that no running worker has, as while `periodic` is being switched on or off.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.workers import GONE_AFTER, RECORD_INTERVAL
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.tasks.periodic.entries import entry_key, entry_name, read_entries
from outbox_core.tasks.periodic.firing import LEAVE_TO_BEAT, Entries, Firing
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import HIDDEN, beat_key, digest
from outbox_core.tasks.periodic.syncing import EntrySync
from outbox_core.worker.celery.internals.beat import wrap_sending, wrap_tick

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.outbox import Outbox

_MAX_LISTED = 1_000
_LISTING_S = 60.0
_BUILT_IN = ("outbox.", "celery.backend_cleanup")
_logger = logging.getLogger("tasks.beat")


class PeriodicBeat:
    """Works with any scheduler that derives from Celery's, including those that store their own entries."""

    def __init__(self, app: Any, outbox: Outbox, scheduler: Any) -> None:
        self._app = app
        self._outbox = outbox
        self._scheduler = scheduler
        self._entries, _reasons = read_entries(app, is_periodic=True)
        known = {entry_key(app, name): entry.last_run_at for name, entry in scheduler.schedule.items()}
        self._last_runs = {key: at for key, at in known.items() if at and at.tzinfo}
        self._has_taken_over = False
        self._of_workers: frozenset[str] = frozenset()
        self._read_at = self._listed_at = -_LISTING_S
        self._firing_since: float | None = None
        self._firing = Firing(outbox.store, outbox.runtime, self._entries)
        self._sent: frozenset[str] = frozenset()
        self._own = replace(self._entries, by_key={})
        self._recorded: object = None

    def start(self) -> None:
        """Take the entries out of the scheduler's sending, and start the thread."""
        wrap_sending(self._scheduler, self._apply_entry, self._apply_async)
        wrap_tick(self._scheduler, self._tick)
        _logger.info("workers fire these entries: %s", ", ".join(_names(self._entries)) or "none")
        for warning in self._entries.warnings:
            _logger.warning("%s; %s", warning, LEAVE_TO_BEAT)
        Loop("checking who fires the periodic tasks", self._step).start()

    def _is_left(self, entry: Any) -> bool:
        """A worker may have imported a task that beat has not."""
        key = entry_key(self._app, entry.name)
        return key in self._entries.by_key or digest(key) in self._of_workers

    def _apply_entry(self, original: Callable[..., Any], entry: Any, *args: Any, **options: Any) -> Any:
        return None if self._is_left(entry) else original(entry, *args, **options)

    def _apply_async(
        self,
        original: Callable[..., Any],
        entry: Any,
        producer: Any = None,
        advance: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        **options: Any,
    ) -> Any:
        if not self._is_left(entry):
            self._note_sent([entry])  # RedBeat lists only the entries that are due soon.
            return original(entry, producer=producer, advance=advance, **options)
        if advance:
            self._scheduler.reserve(entry)
        return self._app.AsyncResult("skipped")

    def _tick(self, original: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """List the other entries in beat's own thread, because a scheduler may read its database for that."""
        wait_s = original(*args, **options)
        now = self._outbox.runtime.clock.monotonic()
        if now - self._listed_at >= _LISTING_S:
            self._listed_at = now
            self._note_sent([entry for entry in self._scheduler.schedule.values() if not self._is_left(entry)])
        return wait_s

    def _note_sent(self, entries: Sequence[Any]) -> None:
        self._sent |= {entry_name(self._app, one.name) for one in entries if not str(one.task).startswith(_BUILT_IN)}

    def _step(self) -> float:
        now = self._outbox.runtime.clock.monotonic()
        if now - self._read_at >= RECORD_INTERVAL.total_seconds():
            self._outbox.require_schema()
            self._read_workers(now)
            self._read_at = now
        if self._listed_at >= 0:
            self._record()
        if self._firing_since is None:
            return POLL_S
        return min(POLL_S, self._firing.fire(GONE_AFTER + timedelta(seconds=now - self._firing_since)).wait_s)

    def _read_workers(self, now: float) -> None:
        own = [one for one in self._outbox.store.workers.all() if one.alive and one.app == self._entries.app]
        self._of_workers = frozenset(token.partition("|")[0] for worker in own for token in worker.schedules)
        workers_fire = any(worker.periodic for worker in own)
        if not self._has_taken_over and not workers_fire:
            EntrySync(self._outbox.store, self._outbox.runtime, self._entries).take_over(self._last_runs)
        self._has_taken_over = True
        missing = {key: entry for key, entry in self._entries.by_key.items() if digest(key) not in self._of_workers}
        self._fire_itself(replace(self._entries, by_key=missing if own else {}), now)

    def _fire_itself(self, entries: Entries, now: float) -> None:
        store = self._outbox.store
        runtime = self._outbox.runtime
        if entries.by_key:
            EntrySync(store, runtime, entries).keep()
        if entries.by_key.keys() == self._own.by_key.keys():
            return
        self._own = entries
        self._firing = Firing(store, runtime, entries)
        self._firing_since = (self._firing_since or now) if entries.by_key else None
        _logger.info("beat fires the stored entries that no worker has: %s", ", ".join(_names(entries)) or "none")

    def _record(self) -> None:
        """Tell `doctor` which entries depend on beat."""
        schedules = self._outbox.store.part(MongoTaskSchedules)
        key = beat_key(self._entries.app)
        values = {**HIDDEN, "sent_by_beat": sorted(self._sent)[:_MAX_LISTED], "fired_by_beat": _names(self._own)}
        if values != self._recorded and not schedules.update([({"_id": key}, values)]):
            schedules.add(key, values)
        self._recorded = values


def _names(entries: Entries) -> list[str]:
    return sorted(entry.definition.name for entry in entries.by_key.values())[:_MAX_LISTED]
