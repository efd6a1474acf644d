"""Repeat the writes to kombu's record of unacknowledged messages that Redis has not taken.

Redis removes a message from its queue when a worker receives it, and the worker then writes the record. If an error of
that write were raised, the message would be lost, and so would another one after each reconnection.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.worker.loop import IDLE, Loop

if TYPE_CHECKING:
    from collections.abc import Callable

_logger = logging.getLogger("outbox.dispatcher")

_RETRY_S = 0.5


class _Write(NamedTuple):
    call: Callable[[], object]
    adds_message: bool


class UnackedWrites:
    """One channel's writes. Those of one message stay in order, and must be safe to repeat.

    `call_or_skip` makes a call unless the broker is silent, and returns whether it did.
    """

    def __init__(self, call_or_skip: Callable[[Callable[[], object]], bool]) -> None:
        self._call_or_skip = call_or_skip
        self._waiting: dict[str, list[_Write]] = {}
        """The writes that Redis has not taken, by delivery tag."""
        self._refused_tags: set[str] = set()
        self._has_warned = False
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        self._retrier = Loop("repeating acknowledgements", self._retry, on_demand=True)
        self._retrier.start()

    def has_refused_message(self) -> bool:
        """Return whether this worker has a message that Redis has refused to record. It must then take no more."""
        return bool(self._refused_tags)

    def add(self, tag: str, call: Callable[[], object]) -> None:
        """Record a message that has been received."""
        self._write(tag, _Write(call, adds_message=True), replaces=False)

    def requeue(self, tag: str, call: Callable[[], object]) -> None:
        """Move a message from the record back to its queue."""
        self._write(tag, _Write(call, adds_message=False), replaces=False)

    def remove(self, tag: str, call: Callable[[], object]) -> None:
        """Remove a message from the record. If that still lacks the message, it need not be added any more."""
        self._write(tag, _Write(call, adds_message=False), replaces=True)

    def _write(self, tag: str, write: _Write, *, replaces: bool) -> None:
        with self._lock:
            is_first = tag not in self._waiting
        if is_first and self._attempt(tag, write):
            return
        with self._lock:
            earlier = [] if replaces else self._waiting.get(tag, [])
            self._waiting[tag] = [*earlier, write]
        self._retrier.wake()

    def _retry(self) -> float:
        """Make the waiting writes, up to the first that fails. Its message goes last, so that it delays no other."""
        while self._waiting:
            with self._lock:
                tag, (write, *_) = next(iter(self._waiting.items()))
            is_written = self._attempt(tag, write)
            with self._lock:
                rest = [one for one in self._waiting.pop(tag) if not (is_written and one is write)]
                if rest:
                    self._waiting[tag] = rest
            if not is_written:
                return _RETRY_S
        self._has_warned = False
        return IDLE

    def _attempt(self, tag: str, write: _Write) -> bool:
        try:
            is_written = self._call_or_skip(write.call)
        except Exception as error:  # noqa: BLE001 - any error is possible while another thread closes the channel
            self._warn(error)
            if write.adds_message:
                self._refused_tags.add(tag)
            else:
                self._refused_tags.discard(tag)
            return False
        self._refused_tags.discard(tag)
        return is_written

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            _logger.warning("Redis has not recorded the receipt or acknowledgement of a message; retrying: %s", error)
        self._has_warned = True
