"""Hold hints until a caller's transaction ends or a countdown passes. Ticks cover any that are dropped."""

from __future__ import annotations

import math
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING

from outbox_core.adapters.system import call_after_fork

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

_CAPACITY = 1_000
_TRANSACTION_LIFETIME_S = 60
_MIN_POLL_S, _MAX_POLL_S = 0.002, 0.02
_TIMERS_PER_SECOND = 20


@dataclass(frozen=True, slots=True)
class _Watch:
    ready: Callable[[], bool]
    send: Callable[[], object]
    since: float


class DeferredHints:
    """A bounded set of waiting hints, and the thread that sends them. `ready` and `send` must not block."""

    def __init__(self) -> None:
        self._reset()
        call_after_fork(self._reset)

    def _reset(self) -> None:
        self._changed = threading.Condition(threading.RLock())
        self._watches: list[_Watch] = []
        self._timers: dict[tuple[float, Hashable], Callable[[], object]] = {}
        self._started = False

    def when(self, ready: Callable[[], bool], send: Callable[[], object]) -> None:
        """Call `send` once `ready` returns True. It is polled, because the driver has no commit hook."""
        with self._changed:
            if len(self._watches) < _CAPACITY:
                self._watches.append(_Watch(ready, send, time.monotonic()))
                self._wake()

    def after(self, seconds: float, key: Hashable, send: Callable[[], object]) -> None:
        """Call `send` after a delay. Calls with one key that are due at about the same time are merged."""
        due = math.ceil((time.monotonic() + seconds) * _TIMERS_PER_SECOND) / _TIMERS_PER_SECOND
        with self._changed:
            if self._timers.setdefault((due, key), send) is send:
                if len(self._timers) > _CAPACITY:  # A tick's delay matters least to the longest wait.
                    del self._timers[max(self._timers, key=itemgetter(0))]
                self._wake()

    def send_ready(self) -> float | None:
        """Send what is ready, and return the seconds until the next check, or None if nothing waits."""
        with self._changed:
            now, watches, self._watches = time.monotonic(), self._watches, []
            for watch in watches:
                if watch.ready():
                    watch.send()
                elif now - watch.since < _TRANSACTION_LIFETIME_S:
                    self._watches.append(watch)
            for key in [key for key in self._timers if key[0] <= now]:
                self._timers.pop(key)()
            polls = [min(max((now - watch.since) / 4, _MIN_POLL_S), _MAX_POLL_S) for watch in self._watches[-1:]]
            return min([*polls, *(due - now for due, _ in self._timers)], default=None)

    def _wake(self) -> None:
        if not self._started:
            with suppress(RuntimeError):  # No thread can start; the next hint tries again.
                threading.Thread(target=self._run, name="outbox-deferred-hints", daemon=True).start()
                self._started = True
        self._changed.notify()

    def _run(self) -> None:
        with self._changed:
            while True:
                self._changed.wait(self.send_ready())
