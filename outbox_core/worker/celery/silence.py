"""Keep a worker from waiting for a Redis broker that neither answers nor closes its connections.

After one call has timed out, the worker leaves the broker alone until a thread gets an answer from it. Celery sees no
lost connection: reconnecting would leave the prefetched messages in Redis until their visibility timeout.
"""

from __future__ import annotations

import logging
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.worker.celery.internals.redis_py import redis_error
from outbox_core.worker.celery.unacked import UnackedWrites

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.worker.celery.unacked import StoredCopies

_logger = logging.getLogger("outbox.dispatcher")

_SLOW_S = 2.0
"""A connection error after this long counts as a timeout. Sentinel's client reports its timeouts in that way."""

_PROBE_S = 0.5


class _ThreadState(threading.local):
    may_wait = False
    """Whether the thread connects or probes, so that no work depends on it."""


_thread = _ThreadState()


@contextmanager
def may_wait() -> Iterator[None]:
    """Let this thread call a silent broker in the block. Its timeouts begin no silence."""
    _thread.may_wait = True
    try:
        yield
    finally:
        _thread.may_wait = False


class BrokerSilence:
    """Decides which calls are made to one Redis server, given the connection errors of its transport.

    `count` is the number of silences so far. A socket that is older than the last one may never answer again.
    """

    def __init__(self, errors: Sequence[type[Exception]], copies: StoredCopies) -> None:
        self.is_silent = False
        self.count = 0
        self._copies = copies
        self._timeout = redis_error(errors, "TimeoutError")
        self._errors = (redis_error(errors, "ConnectionError"), self._timeout)
        self._ping: Callable[[], object] = lambda: None
        self._began_at = 0.0
        self._writes: WeakSet[UnackedWrites] = WeakSet()
        """Those of a closed channel stay here for as long as their thread repeats any."""
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        self._prober = Loop("probing the broker", self._probe, on_demand=True)
        self._prober.start()

    def duration_s(self) -> float:
        """Return how long the current silence has lasted, or 0."""
        return time.monotonic() - self._began_at if self.is_silent else 0

    def must_not_wait(self) -> bool:
        """Return whether this thread must leave the broker alone."""
        return self.is_silent and not _thread.may_wait

    def watch(self, call: Callable[[], Any], ping: Callable[[], object]) -> Any:
        """Make a call that may wait for the broker. If it times out, the broker is silent until `ping` returns."""
        started_at = time.monotonic()
        try:
            return call()
        except self._errors as error:
            timed_out = isinstance(error, self._timeout) or time.monotonic() - started_at > _SLOW_S
            if timed_out and not _thread.may_wait:
                self._begin(ping)
            raise

    def call_or_skip(self, call: Callable[..., object], *args: Any, **options: Any) -> bool:
        """Make a call unless the broker is silent, or proves to be. Returns whether it was completed."""
        count = self.count
        if self.must_not_wait():
            return False
        try:
            call(*args, **options)
        except self._errors:
            if self.count == count:
                raise
            return False
        return True

    def unacked_writes(self) -> UnackedWrites:
        """Return a new channel's writes to the record of unacknowledged messages."""
        writes = UnackedWrites(self.call_or_skip, self._copies)
        self._writes.add(writes)
        return writes

    def finish_writes(self) -> None:
        """Try all channels' waiting writes for the last time."""
        for writes in list(self._writes):
            writes.finish()

    def _begin(self, ping: Callable[[], object]) -> None:
        with self._lock:
            if self.is_silent:
                return
            self._ping = ping
            self._began_at = time.monotonic()
            self.count += 1
            self.is_silent = True
        _logger.warning("the broker does not answer; durable tasks continue, and Celery's events are dropped")
        self._prober.wake()

    def _probe(self) -> float:
        if not self.is_silent:
            return IDLE
        time.sleep(max(_PROBE_S - self.duration_s(), 0))  # The event loop gets this long, even if Redis is only slow.
        _thread.may_wait = True
        try:
            self._ping()
        except self._errors as error:
            _logger.debug("the broker still does not answer: %r", error)
            return _PROBE_S
        self.is_silent = False
        _logger.warning("the broker answers again")
        return IDLE
