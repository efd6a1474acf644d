"""Tell the dispatcher about inserts through a MongoDB change stream.

The stream is only a hint, because it needs a privilege and can lag on shards. Polls find whatever it misses.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Generic, TypeVar

from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.errors import AccessDeniedError, ConfigurationError, OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

    from outbox_core.engine.dispatch.pacing import LeastGap
    from outbox_core.engine.store.announcing import Inserted, Watched

_log = logging.getLogger("outbox.dispatcher")

_S = TypeVar("_S")

_FLOOD = 400
"""The number of inserts in one read that closes the stream, because polling is then cheaper than reading each."""

_MAX_READERS = 3


class Watcher(Generic[_S]):
    """Keeps a change stream open for the selection that `select` returns, or none if it returns None.

    A stream's thread can wait for the server for several seconds. A new selection therefore gets a new thread, and the
    earlier thread ends when its wait does.
    """

    def __init__(
        self,
        watched: Watched,
        *,
        select: Callable[[], _S | None],
        watch: Callable[[_S], Generator[Sequence[Inserted]]],
        on_inserts: Callable[[Sequence[Inserted]], object],
        on_missed: Callable[[], object],
        is_busy: Callable[[], bool],
        spacing: LeastGap,
    ) -> None:
        self._is_started = False
        self.watched = watched
        self.watch = watch
        self.on_inserts = on_inserts
        self.on_missed = on_missed
        """Called when inserts may have been missed: after a stream opens, and after a flood has closed it."""
        self.is_busy = is_busy
        """Returns whether a stream that a flood of inserts has closed should remain closed."""
        self.spacing = spacing
        self.refused = False
        """Whether the stream cannot be opened, because of a missing privilege or the configuration."""
        self._select = select
        self._selected: _S | None = None
        self._readers: list[_Reader[_S]] = []

    def start(self) -> None:
        """Let `follow` open streams."""
        self._is_started = True

    def follow(self) -> None:
        """Open a new stream if the selection has changed. Never blocks."""
        selected = self._selected if self.refused else self._select()  # After a refusal, the same reader tries again.
        if selected == self._selected or not self._is_started:
            return
        self._readers = [reader for reader in self._readers if reader.is_alive()]
        if selected is not None and len(self._readers) >= _MAX_READERS:
            return
        self._stop_readers()
        if selected is not None:
            reader = _Reader(self, selected)
            reader.start()
            self._readers.append(reader)
        self._selected = selected

    def _stop_readers(self) -> None:
        for reader in self._readers:
            reader.stop()

    def stop(self) -> None:
        """End the threads after their current steps."""
        self._is_started = False
        self._stop_readers()

    def join(self, timeout_s: float) -> None:
        """Wait for the stopped threads to end."""
        self._stop_readers()
        for reader in self._readers:
            reader.join(timeout_s)


class _Reader(Loop, Generic[_S]):
    """Reads the stream of one selection, and opens it again after an error."""

    def __init__(self, watcher: Watcher[_S], selected: _S) -> None:
        super().__init__(f"watching {watcher.watched}", self._read_or_wait, finish=self._close)
        self._watcher = watcher
        self._selected = selected
        self._stream: Generator[Sequence[Inserted]] | None = None
        self._flooded = False

    def _read_or_wait(self) -> float:
        if self._flooded and self._watcher.is_busy():
            return timings.BUSY_CHECK_S
        self._flooded = False
        try:
            return self._read()
        except OutboxError as error:
            self._close()
            return self._after_error(error)

    def _read(self) -> float:
        watcher = self._watcher
        if self._stream is None:
            stream = watcher.watch(self._selected)
            next(stream)
            self._stream = stream
            watcher.refused = False
            watcher.on_missed()
        watcher.spacing.wait()
        inserts = next(self._stream, None)
        if inserts is None:  # The collection was dropped or renamed.
            self._close()
            return POLL_S
        watcher.spacing.note(len(inserts))
        watcher.on_inserts(list(dict.fromkeys(inserts)))
        if len(inserts) >= _FLOOD:
            self._close()
            self._flooded = True
            watcher.on_missed()
            return timings.BUSY_CHECK_S
        return 0.0

    def _after_error(self, error: OutboxError) -> float:
        """Return the wait before the next try. Only a refusal is logged, once, because other threads report outages."""
        watcher = self._watcher
        if not isinstance(error, AccessDeniedError | ConfigurationError):
            return POLL_S
        if not watcher.refused:
            _log.warning("%s cannot be watched, so new work is found by polling: %s", watcher.watched, error)
        watcher.refused = True
        return timings.REFUSED_STREAM_S

    def _close(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.close()
