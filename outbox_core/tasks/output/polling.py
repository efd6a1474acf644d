"""Read the output that a process waits for together, however many threads and coroutines wait."""

from __future__ import annotations

import logging
import math
import threading
import time
from concurrent.futures import Future
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.background import OutboxThread
from outbox_core.errors import (
    AccessDeniedError,
    EffectNotFoundError,
    InvalidInputError,
    NoDefaultServerError,
    TransientError,
)
from outbox_core.tasks.output.model import MAX_PAGE_ITEMS, Position
from outbox_core.tasks.output.sources import Source, Sources

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.output.model import Page
    from outbox_core.tasks.output.sources import Wanted
    from outbox_core.tasks.output.store.pages import MongoOutputReads

_ROUND_S = 0.1
_COMMANDS_PER_S = 30
_FAILURE_PAUSE_S = 0.5
_WARNING_GAP_S = 10.0
_WINDOW = 5_000
"""The number of offsets of one stream that a round reads."""

_BATCH_BYTES = 1024 * 1024
"""One reader gets about this much at a time."""

_logger = logging.getLogger("outbox.results")


class Cursor(NamedTuple):
    """How far a reader has come. A page is known to start right `after` that offset if it `is_aligned`."""

    wanted: Wanted
    after: int
    is_aligned: bool

    def start(self, key: str) -> Position:
        """Return the first position at which the page with the next item can start."""
        return Position(key, self.after + 1 if self.is_aligned else max(1, self.after + 1 - MAX_PAGE_ITEMS))


class Batch(NamedTuple):
    """Consecutive pages for a reader, whose first items it may have seen. Nothing follows if it `has_ended`."""

    pages: Sequence[Page]
    has_ended: bool


def read_batches(reads: MongoOutputReads, cursors: Collection[Cursor]) -> dict[Cursor, Batch | Exception]:
    """Return what follows each cursor. The calls are read first, because all pages are stored before an outcome."""
    sources = Sources(reads, {cursor.wanted for cursor in cursors})
    results: dict[Cursor, Batch | Exception] = {}
    found: dict[Cursor, Source] = {}
    for cursor in cursors:
        try:
            found[cursor] = sources.source(cursor.wanted)
        except (EffectNotFoundError, InvalidInputError) as error:
            results[cursor] = error
    return results | read_streams(reads, found)


def read_streams(reads: MongoOutputReads, found: Mapping[Cursor, Source]) -> dict[Cursor, Batch]:
    """Return what follows each cursor in its stream."""
    # A quiet stream costs one index key. Only the others are read as ranges.
    starts = {cursor: cursor.start(source.key) for cursor, source in found.items() if source.key}
    exact = {start for cursor, start in starts.items() if cursor.is_aligned}
    pages = {page.start: page for page in reads.pages_at(exact)} if exact else {}
    ranges = {page.next for page in pages.values()} | {at for cursor, at in starts.items() if not cursor.is_aligned}
    more, is_complete = reads.pages_from(ranges, _WINDOW) if ranges else ((), True)
    pages |= {page.start: page for page in more}

    batches = {}
    for cursor, source in found.items():
        chain, is_all = _chain(pages, cursor.start(source.key), cursor.after + 1)
        is_quiet = not source.key or (cursor.is_aligned and not chain)
        batches[cursor] = Batch(chain, source.has_ended and (is_quiet or (is_all and is_complete)))
    return batches


def _chain(pages: dict[Position, Page], start: Position, next_offset: int) -> tuple[list[Page], bool]:
    """Return consecutive pages, from the last that starts by `next_offset`, and whether no limit has cut them short."""
    candidates = (pages.get(Position(start.key, offset)) for offset in range(next_offset, start.offset - 1, -1))
    page = next(filter(None, candidates), None)
    chain: list[Page] = []
    while page is not None:
        chain.append(page)
        if page.end.size - chain[0].end.size >= _BATCH_BYTES or page.end.offset >= start.offset + _WINDOW:
            return chain, False
        page = pages.get(page.next)
    return chain, True


class OutputPoller:
    """Serves all waiting readers in each round, from a thread that ends when none waits.

    A reader asks again only after it has used its batch, so a slow or abandoned one costs nothing.
    """

    def __init__(self, store: Store) -> None:
        from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

        self._store = store.part(MongoOutput)
        self._lock = threading.Lock()
        self._waiting: dict[Future[Batch], Cursor] = {}
        self._is_running = False
        self._warned_at = -math.inf

    def submit(self, cursor: Cursor) -> Future[Batch]:
        """Ask for the next batch, which arrives when there are pages, an end or an error. This never blocks."""
        future: Future[Batch] = Future()
        with self._lock:
            if not self._is_running:
                OutboxThread(target=self._run, name="outbox-output-readers", daemon=True).start()
                self._is_running = True
            self._waiting[future] = cursor
        return future

    def _run(self) -> None:
        while waiting := self._take():
            began_at = time.monotonic()
            round_s = self._serve(waiting)
            time.sleep(max(0, began_at + round_s - time.monotonic()))

    def _take(self) -> dict[Future[Batch], Cursor]:
        with self._lock:
            self._waiting = {future: cursor for future, cursor in self._waiting.items() if not future.done()}
            self._is_running = bool(self._waiting)
            return dict(self._waiting)

    def _serve(self, waiting: dict[Future[Batch], Cursor]) -> float:
        """Answer the readers for which there is news, and return the least duration of this round."""
        try:
            with self._store.reading() as reads:
                results = read_batches(reads, set(waiting.values()))
        except Exception as error:  # noqa: BLE001 - the readers get it
            self._note_failure(waiting, error)
            return _FAILURE_PAUSE_S
        for future, cursor in waiting.items():
            result = results[cursor]
            if isinstance(result, Exception) or result.pages or result.has_ended:
                _answer(future, result)
        return max(_ROUND_S, reads.commands / _COMMANDS_PER_S)

    def _note_failure(self, waiting: Collection[Future[Batch]], error: Exception) -> None:
        """After a transient error the readers ask again, because their outbox may have been closed and reconnected."""
        is_misconfigured = isinstance(error, AccessDeniedError | NoDefaultServerError)
        is_lasting = is_misconfigured or not isinstance(error, TransientError)
        if not is_lasting and time.monotonic() - self._warned_at >= _WARNING_GAP_S:
            self._warned_at = time.monotonic()
            _logger.warning("output cannot be read, still waiting: %s", error)
        for future in waiting:
            _answer(future, error if is_lasting else Batch((), has_ended=False))


def _answer(future: Future[Batch], result: Batch | Exception) -> None:
    if not future.set_running_or_notify_cancel():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)
