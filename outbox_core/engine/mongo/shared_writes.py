"""Send the concurrent updates of a process's runs in one command.

An update is sent at once unless another is in progress. Those that arrive meanwhile form a group, which its first
member sends next. A bulk write reports only how many updates have matched, so unless all have, each member repeats its
own update, and learns its own outcome or error.
"""

from __future__ import annotations

import time
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany

from outbox_core.common.process import PerProcess, new_lock
from outbox_core.engine.model.work_kind import MAX_GROUP_BYTES
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.locks import LOCK_WAIT_S, time_limit
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping, Sequence

    from pymongo.collection import Collection

    Update = tuple[Mapping[str, Any], Mapping[str, Any]]

MAX_MEMBERS = 100
MAX_MEMBER_BYTES = MAX_GROUP_BYTES // MAX_MEMBERS
"""A larger update must be written alone, so that no other waits for its bytes."""

PATIENCE_S = 0.01
"""How long a group waits for the previous one, which may be slow because of a lock or the distance to MongoDB."""
_MAX_PATIENCE = 10
"""It waits that long for each of up to this many members, because a busy process is slow to read a reply."""

send_to_main: ContextVar[Callable[[Update], bool] | None] = ContextVar("outbox_send_to_main", default=None)
"""Passes an update to a process that has others to group it with, and returns whether it has matched there."""


def _held_lock() -> threading.Lock:
    lock = new_lock()
    lock.acquire()
    return lock


@dataclass(slots=True)
class _Group:
    collection: tuple[int, str]
    updates: list[Update] = field(default_factory=list)
    writing: threading.Lock = field(default_factory=_held_lock)
    """Members pass it one by one when the write has ended. An Event would make all of them compete for the GIL."""
    next_turn: threading.Lock = field(default_factory=_held_lock)
    """The same for the first member of the next group."""
    is_open: bool = True
    has_ended: bool = False
    has_matched: bool = False
    in_flight_until: float = 0
    """Until when the server may still apply the updates, if their sender is interrupted."""

    def wait(self) -> None:
        if not self.has_ended:
            with self.writing:
                pass


class SharedWrites:
    """The groups of one process. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._last: _Group | None = None

    def write(self, documents: Collection[Any], update: Update, write_alone: Callable[[], None]) -> None:
        """Apply a filter and update to one document. If no group has certainly done so, call `write_alone`.

        The update must be safe to repeat.
        """
        if (send := send_to_main.get()) is not None and send(update):
            return
        database = documents.database
        group = own = _Group((id(database.client), database.name))
        try:
            with self._lock:
                last = self._last if self._last and self._last.collection == own.collection else None
                self._last = group = last if last and last.is_open and len(last.updates) < MAX_MEMBERS else own
                group.updates.append(update)
            if group is own:
                if last is not None:
                    last.next_turn.acquire(timeout=PATIENCE_S * min(len(last.updates), _MAX_PATIENCE))
                with self._lock:
                    own.is_open = False
                if len(own.updates) == 1:
                    write_alone()
                    return
                own.in_flight_until = time.monotonic() + LOCK_WAIT_S
                own.has_matched = write_all(documents, own.updates)
                own.in_flight_until = 0
            else:
                group.wait()
        finally:  # A time limit can interrupt any member. It must not strand the others, or overtake its own update.
            own.is_open = False
            own.updates = []
            own.has_ended = True
            own.next_turn.release()
            own.writing.release()
            group.wait()
            if group.in_flight_until:
                time.sleep(max(group.in_flight_until - time.monotonic(), 0))
        if not group.has_matched:
            write_alone()


def write_all(documents: Collection[Any], updates: Sequence[Update]) -> bool:
    """Return whether each update has matched, and is on a majority. The time limit ends the wait for a lock."""
    # Unlike UpdateOne, this is not a retryable write, for which the server also updates the session's record.
    writes = [UpdateMany(query, update, hint="_id_") for query, update in updates]
    with suppress(OutboxError), translated(), time_limit(LOCK_WAIT_S):
        return documents.bulk_write(writes, ordered=False).matched_count == len(writes)
    return False


shared_writes = PerProcess(SharedWrites)
