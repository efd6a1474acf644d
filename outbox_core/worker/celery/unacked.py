"""Repeat the writes to kombu's record of unacknowledged messages that Redis has not taken.

Redis removes a message from its queue when a worker receives it, and the worker then writes the record. If an error of
that write were raised, the message would be lost, and so would another one after each reconnection.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.run.loop import IDLE, Loop

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.worker.celery.unrecorded import StoredCopies

_logger = logging.getLogger("outbox.dispatcher")

_RETRY_S = 0.5


class _Write(NamedTuple):
    call: Callable[[], object]
    message: object = None
    """The message that the call adds to the record, if it does."""


class UnackedWrites:
    """One channel's writes. Those of one message stay in order, and must be safe to repeat.

    `call_or_skip` makes a call unless the broker is silent, and returns whether it did. `copies` keeps the
    messages that are not recorded yet.
    """

    def __init__(self, call_or_skip: Callable[[Callable[[], object]], bool], copies: StoredCopies) -> None:
        self._call_or_skip = call_or_skip
        self._copies = copies
        self._waiting: dict[str, list[_Write]] = {}
        """The writes that Redis has not taken, by delivery tag."""
        self._refused_tags: set[str] = set()
        self._has_warned = False
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        self._retrying = threading.Lock()
        self._retrier = Loop("repeating acknowledgements", self._retry, on_demand=True)
        self._retrier.start()

    def has_refused_message(self) -> bool:
        """Return whether this worker has a message that Redis has refused to record. It must then take no more."""
        return bool(self._refused_tags)

    def add(self, tag: str, call: Callable[[], object], message: object) -> None:
        """Record a message that has been received."""
        self._write(tag, _Write(call, message), replaces=False)

    def requeue(self, tag: str, call: Callable[[], object]) -> None:
        """Move a message from the record back to its queue."""
        self._write(tag, _Write(call), replaces=False)

    def remove(self, tag: str, call: Callable[[], object]) -> None:
        """Remove a message from the record. If that still lacks the message, it need not be added any more."""
        self._copies.release(tag)
        self._write(tag, _Write(call), replaces=True)

    def finish(self) -> None:
        """Try the waiting writes for the last time."""
        self._retrier.stop()
        with self._retrying:
            for tag in list(self._waiting):
                while tag in self._waiting and self._retry_first(tag):
                    pass
            with self._lock:
                self._waiting.clear()

    def _write(self, tag: str, write: _Write, *, replaces: bool) -> None:
        with self._lock:
            is_first = tag not in self._waiting
        if is_first and self._attempt(tag, write):
            return
        if write.message is not None:
            self._copies.keep(tag, write.message)
        with self._lock:
            earlier = [] if replaces else self._waiting.get(tag, [])
            self._waiting[tag] = [*earlier, write]
        self._retrier.wake()

    def _retry(self) -> float:
        """Make the waiting writes, up to the first that fails."""
        with self._retrying:
            while self._waiting:
                with self._lock:
                    tag = next(iter(self._waiting))
                if not self._retry_first(tag):
                    return _RETRY_S
        self._has_warned = False
        return IDLE

    def _retry_first(self, tag: str) -> bool:
        """Try a message's first waiting write. The message then goes last, so that it delays no other."""
        write = self._waiting[tag][0]
        is_written = self._attempt(tag, write)
        if is_written and write.message is not None:
            self._copies.release(tag)
        with self._lock:
            rest = [one for one in self._waiting.pop(tag) if not (is_written and one is write)]
            if rest:
                self._waiting[tag] = rest
        return is_written

    def _attempt(self, tag: str, write: _Write) -> bool:
        """Make a write, and return whether Redis has taken it. A refusal lasts until then, also through a silence."""
        try:
            is_written = self._call_or_skip(write.call)
        except Exception as error:  # noqa: BLE001 - any error is possible while another thread closes the channel
            self._warn(error)
            is_written = False
            if write.message is not None:
                self._refused_tags.add(tag)
        if is_written or write.message is None:
            self._refused_tags.discard(tag)
        return is_written

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            _logger.warning("Redis has not recorded the receipt or acknowledgement of a message; retrying: %s", error)
        self._has_warned = True
