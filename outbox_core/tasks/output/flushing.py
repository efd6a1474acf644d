"""Store the output of all runs in a process from one thread, with one insert for all their pages."""

from __future__ import annotations

import logging
import random
import threading
import time
from operator import attrgetter
from typing import TYPE_CHECKING

from outbox_core.common.background import OutboxThread
from outbox_core.errors import AccessDeniedError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.output.buffers import Buffer
    from outbox_core.tasks.output.model import Entry, Page, Position

_TICK_S = 0.2
_COLLISION_PAUSE_S = 0.02
_FIRST_BACKOFF_S = 0.05
_MAX_DOUBLINGS = 5
_PAGES_PER_INSERT = 200

_logger = logging.getLogger("outbox.run")


class Flusher:
    """Stores a run's first item at once, and later ones at the next tick. Its thread ends when it has no work.

    Only that thread sends commands, so a task's time limit or transaction cannot interrupt another task's output.
    """

    def __init__(self, store: Store) -> None:
        from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

        self._store = store.part(MongoOutput)
        self._lock = threading.Lock()
        self._has_work = threading.Condition(self._lock)
        self._has_sent = threading.Condition(self._lock)
        self._buffers: set[Buffer] = set()
        self._thread: threading.Thread | None = None
        self._began_at = time.monotonic()

    def add(self, buffer: Buffer, entry: Entry) -> None:
        """Buffer an item, without waiting. Raises InvalidInputError if the stream is full."""
        with self._lock:
            if not buffer.is_discarding:
                buffer.add(entry)
                if buffer not in self._buffers:
                    self._wake(buffer)

    def flush(self, buffer: Buffer) -> None:
        """Wait until the items that were written so far are stored or discarded, for as long as MongoDB is down."""
        with self._lock:
            count = buffer.awaited = buffer.written
            if not buffer.has_handled(count):
                self._wake(buffer)
                self._has_sent.wait_for(lambda: buffer.has_handled(count))

    def _wake(self, buffer: Buffer) -> None:
        if self._thread is None or not self._thread.is_alive():
            self._thread = OutboxThread(target=self._run, name="outbox-output", daemon=True)
            self._thread.start()
        self._buffers.add(buffer)
        self._has_work.notify()

    def _run(self) -> None:
        while buffers := self._take():
            try:
                self._find_ends([one for one in buffers if one.must_find_end and one.page is None])
                self._insert(self._pages_of(buffers))
            except Exception as error:  # noqa: BLE001 - unknown errors are transient
                self._note_failure(buffers, error)
            with self._lock:
                self._buffers -= {one for one in buffers if not one.entries}
                self._has_sent.notify_all()

    def _take(self) -> list[Buffer]:
        """Wait for the buffers to send next. Returns none if the thread is to end."""
        with self._lock:
            if self._thread is not threading.current_thread():  # A time limit has interrupted its start.
                return []
            while self._buffers:
                now = time.monotonic()
                waiting = sorted(self._buffers, key=attrgetter("due_at"))
                if due := [one for one in waiting if one.due_at <= now]:
                    return _sent_together(due)
                self._has_work.wait(waiting[0].due_at - now)
            self._thread = None
            return []

    def _find_ends(self, buffers: Sequence[Buffer]) -> None:
        """Read the streams' ends, and then the runs' claims.

        If a claim still holds, no later claim has a page before that end. One that adds a page afterwards causes a
        collision, which leads here again. So an old run's items never follow those of the run that has replaced it.
        """
        if not buffers:
            return
        with self._store.reading() as reads:
            ends = [reads.end(one.key) for one in buffers]
        claims = self._store.claims([one.effect_id for one in buffers])
        with self._lock:
            for buffer, end in zip(buffers, ends, strict=True):
                buffer.end = max(buffer.end, end)
                if claims.get(buffer.effect_id) != buffer.claim_id:
                    buffer.discard()

    def _pages_of(self, buffers: Sequence[Buffer]) -> dict[Buffer, Page]:
        with self._lock:
            for buffer in buffers:
                if buffer.entries and buffer.page is None:
                    try:
                        buffer.begin_page()
                    except InvalidInputError as error:
                        _refuse(buffer, error)
            return {buffer: buffer.page for buffer in buffers if buffer.page}

    def _insert(self, pages: dict[Buffer, Page]) -> None:
        if not pages:
            return
        # A failed insert may have stored some pages. They must not wait for one that MongoDB keeps refusing.
        writers = self._writers_at([page.start for buffer, page in pages.items() if buffer.failures])
        refused: Mapping[Position, Exception | None] = dict.fromkeys(writers)
        if writers:
            pages = {buffer: page for buffer, page in pages.items() if page.start in writers}
        else:
            refused = self._store.insert(list(pages.values()))
            writers = self._writers_at([start for start, error in refused.items() if error is None])
        now = time.monotonic()
        next_tick = now + _TICK_S - (now - self._began_at) % _TICK_S
        with self._lock:
            for buffer, page in pages.items():
                buffer.retry_at = now
                if page.start not in refused or writers.get(page.start) == buffer.token:
                    buffer.note_stored(page, next_tick)
                elif error := refused[page.start]:
                    _refuse(buffer, error)
                else:
                    buffer.retry_at += random.uniform(0, _COLLISION_PAUSE_S)  # noqa: S311 - not a secret
                    if page.start in writers:  # Otherwise a new primary's majority does not show it yet.
                        buffer.note_overtaken()

    def _writers_at(self, starts: Sequence[Position]) -> dict[Position, str]:
        """Return the token of each page that is stored at one of these positions."""
        if not starts:
            return {}
        with self._store.reading() as reads:
            return {page.start: page.writer for page in reads.pages_at(starts)}

    def _note_failure(self, buffers: Sequence[Buffer], error: Exception) -> None:
        if not buffers[0].failures:
            _logger.warning("output cannot be stored yet: %s", error)
        now = time.monotonic()
        with self._lock:
            for buffer in buffers:
                if isinstance(error, AccessDeniedError):  # Waiting for a new role would occupy the whole pool.
                    _refuse(buffer, AccessDeniedError(str(error)))
                buffer.retry_at = now + _FIRST_BACKOFF_S * 2 ** min(buffer.failures, _MAX_DOUBLINGS)
                buffer.note_failure(error, now)


def _sent_together(due: Sequence[Buffer]) -> list[Buffer]:
    """Return the first buffer, and those that can share its insert.

    A stream has one page in an insert, because a second could be stored although the first is refused. After a failure,
    each tenant is tried separately, because only its shard may be down.
    """
    first = due[0]
    by_stream: dict[str, Buffer] = {}
    for buffer in due:
        if buffer.tenant_id == first.tenant_id if first.failures else not buffer.failures:
            by_stream.setdefault(buffer.key, buffer)
    return list(by_stream.values())[:_PAGES_PER_INSERT]


def _refuse(buffer: Buffer, error: Exception) -> None:
    _logger.error("the output of task %s cannot be stored: %s", buffer.task_id, error)
    buffer.refuse(error)
