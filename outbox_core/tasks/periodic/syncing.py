"""Keep the stored entries of `beat_schedule` in step with the code that workers run.

During a deployment, workers have different versions of an entry. A version that was never stored replaces the stored
one when its worker starts. A former version returns, and an entry ends, only when no worker has reported the stored
one for GONE_AFTER.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, split_key
from outbox_core.engine.model.workers import CODE_FIELDS, GONE_AFTER
from outbox_core.tasks.periodic.saving import defined, readable, write
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import ENTRIES, digest

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.periodic.firing import Entries
    from outbox_core.tasks.periodic.stored import Definition, StoredSchedule
    from outbox_core.tasks.runtime import TaskRuntime

CONTINUES_WITHIN = timedelta(hours=1)
"""An entry that returns this soon after its end still runs the occurrence that it missed."""

_REMOVED_AFTER = timedelta(days=7)
MAX_ENTRIES = 10_000
_log = logging.getLogger("outbox.schedules")


class EntrySync:
    """Stores one process's entries. Every method may raise TransientError, and can then be called again."""

    def __init__(self, store: Store, runtime: TaskRuntime, entries: Entries) -> None:
        self._store = store
        self._runtime = runtime
        self._entries = entries
        self._is_new = True
        """True until one `sync` has made all its writes. Until then, a new version replaces the stored one at once."""
        self._unreported: set[str] = set()
        """The tokens that no worker reported at the previous `sync`."""

    def sync(self) -> None:
        """Add, replace and end entries."""
        # After an outage of MongoDB every report is old, so an entry must be unreported twice in a row.
        unreported_before = self._unreported
        self._unreported = set()
        stored = self._stored()
        now = self._store.maintenance.now()
        service = self._runtime.service
        # A service with another broker can have the same app. Its entries stay while it is stopped.
        workers = [
            worker
            for worker in self._store.workers.all(without={*CODE_FIELDS} - {"schedules"})
            if now - worker.seen_at < GONE_AFTER or worker.service.differs_from(service)
        ]
        tokens = {token for worker in workers for token in worker.schedules}
        key_digests = {split_key(token)[0] for token in tokens}  # Each matches any version of its entry.
        reported = tokens | key_digests
        unreported = set()
        is_complete = True
        for key in stored.keys() | self._entries.by_key.keys():
            read = stored.get(key)
            old = readable(read)
            entry = self._entries.by_key.get(key)
            token = old.definition.token if old and entry else digest(key)
            if token not in reported and not (old and now - old.changed_at < GONE_AFTER):
                unreported.add(token)
            is_gone = token in unreported and token in unreported_before
            if entry is None:
                self._end(key, read, old, now, is_gone=is_gone)
            elif self._replaces(entry.definition, read, old, is_gone=is_gone):
                is_complete &= write(self._store, self._runtime, read, _continued(old, entry.definition, now))
        self._unreported = unreported
        if is_complete:
            self._is_new = False

    def _stored(self) -> dict[str, Mapping[str, Any]]:
        prefix = join_key(ENTRIES, self._entries.app, "")
        return {one["_id"]: one for one in self._store.part(MongoTaskSchedules).page(prefix, "", MAX_ENTRIES)}

    def _replaces(
        self, own: Definition, read: Mapping[str, Any] | None, old: StoredSchedule | None, *, is_gone: bool
    ) -> bool:
        """Return whether to store this process's definition. `read` is the document, and `old` its decoded form."""
        if read is None or old is None or old.ended_at:
            return True
        if old.definition == own:
            # Repair a stored time that differs from the computed one, unless an error has postponed it.
            return not read.get("error") and read.get("fire_at") != old.fire_at
        return is_gone or (self._is_new and own.version not in old.former)

    def _end(
        self, key: str, read: Mapping[str, Any] | None, old: StoredSchedule | None, now: datetime, *, is_gone: bool
    ) -> None:
        if not is_gone:
            return
        if old is None or (old.ended_at and now - old.ended_at > _REMOVED_AFTER):
            self._store.part(MongoTaskSchedules).remove(key)
        elif not old.ended_at:
            ended = replace(old, ended_at=now, requested=(), has_failed=False)
            if write(self._store, self._runtime, read, ended):
                _log.info("schedule %r has ended, because no worker has it any more", old.definition.name)

    def keep(self) -> None:
        """Store entries that only beat has. Workers do not end one that has changed recently, so repeat this."""
        stored = self._stored()
        now = self._store.maintenance.now()
        for key, entry in self._entries.by_key.items():
            read = stored.get(key)
            write(self._store, self._runtime, read, _continued(readable(read), entry.definition, now))

    def take_over(self, last_runs: Mapping[str, datetime]) -> None:
        """Store the entries that beat has been sending, so that they continue from their last runs."""
        stored = self._stored()
        now = self._store.maintenance.now()
        for key, entry in self._entries.by_key.items():
            old = readable(stored.get(key))
            if old is not None and not old.ended_at:
                continue
            last_run = max(filter(None, (last_runs.get(key), old.last_at if old else None)), default=now)
            # MongoDB stores times in whole milliseconds.
            last_run = last_run.replace(microsecond=last_run.microsecond // 1_000 * 1_000)
            schedule = defined(old, entry.definition, now)
            next_at = entry.definition.timing.after(last_run)
            write(self._store, self._runtime, stored.get(key), replace(schedule, next_at=next_at))


def _continued(old: StoredSchedule | None, definition: Definition, now: datetime) -> StoredSchedule:
    if old is not None and old.ended_at and now - old.ended_at > CONTINUES_WITHIN:
        old = replace(old, next_at=None)
    return defined(old, definition, now)
