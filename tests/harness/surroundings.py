"""Clock, chance, hints and bots that a test can see through."""

from __future__ import annotations

import itertools
import time
from threading import Lock
from typing import TYPE_CHECKING

from outbox_core.boards.projectors import Projector
from outbox_core.boards.store.observed import ObservedCards, observed_cards
from outbox_core.engine.model.hints import Hints
from outbox_core.engine.store.store import Store, Tenant
from outbox_core.subscriptions.bots import Bot
from outbox_core.subscriptions.runtime import Runtime
from outbox_core.wiring import all_kinds

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import timedelta

    from outbox_core.common.system import Clock


class MovableClock:
    """A process's clock on real time that a test moves; `sleep` moves it too, and so costs no real time.

    `sleeps_really` makes it wait for what happens outside of the process.
    """

    def __init__(self) -> None:
        self.sleeps_really = False
        self._moved = 0.0
        self._frozen_at = None
        self._lock = Lock()

    def freeze(self) -> None:
        """Stop following real time, unless `sleeps_really` is set."""
        self._frozen_at = time.monotonic()

    def monotonic(self) -> float:
        with self._lock:
            running = self._frozen_at is None or self.sleeps_really
            return (time.monotonic() if running else self._frozen_at) + self._moved

    def advance(self, delta: timedelta) -> None:
        with self._lock:
            self._moved += delta.total_seconds()

    def sleep(self, seconds: float) -> None:
        if self.sleeps_really:
            time.sleep(seconds)
            return
        time.sleep(0)
        with self._lock:
            self._moved += seconds


class SkewedClock:
    """Another process's clock: it runs with the first one, a fixed time away from it."""

    def __init__(self, clock: Clock, skew: timedelta) -> None:
        self._clock = clock
        self._skew = skew.total_seconds()

    def monotonic(self) -> float:
        return self._clock.monotonic() + self._skew

    def sleep(self, seconds: float) -> None:
        self._clock.sleep(seconds)


class CountingEntropy:
    """Tokens in order, so that two stores draw the same ones; no jitter."""

    def __init__(self, prefix: str = "token") -> None:
        self._prefix = prefix
        self._numbers = itertools.count(1)

    def token(self) -> str:
        return f"{self._prefix}-{next(self._numbers):06d}"

    def jitter(self) -> float:
        return 1.0


class RecordingHints(Hints):
    """Keeps hints as (kind, tenant, consumer). The kinds are "turn", "slice", "poll" and "wake".

    A "slice" is for effects that are due now in the default queue. Other hints are lost. Only a "poll" has a consumer.
    """

    def __init__(self) -> None:
        self.sent: list[tuple[str, str, str | None]] = []

    def turn(self, tenant_id: str) -> bool:
        self.sent.append(("turn", tenant_id, None))
        return True

    def tasks(self, tenant_id: str, queue: str, delay_s: float) -> bool:
        if queue or delay_s:
            return False
        self.sent.append(("slice", tenant_id, None))
        return True

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        self.sent.append(("poll", tenant_id, consumer_id))
        return True

    def wake(self, tenant_id: str) -> None:
        self.sent.append(("wake", tenant_id, None))


class KnownProjectors:
    """The projectors of a test, by the kind of their binding."""

    def __init__(self, projectors: Mapping[str, Callable[..., object]]) -> None:
        self._projectors = {kind: Projector(kind=kind, function=function) for kind, function in projectors.items()}

    def get(self, kind: str) -> Projector | None:
        return self._projectors.get(kind)


class KnownBots:
    """The bots of a test, by id; a plain function is a bot that is not transactional."""

    def __init__(self, bots: Mapping[str, Bot | Callable[..., object]]) -> None:
        self._bots = {
            bot_id: bot if isinstance(bot, Bot) else Bot(bot_id=bot_id, function=bot) for bot_id, bot in bots.items()
        }

    def __iter__(self):
        return iter(self._bots.values())

    def get(self, bot_id: str) -> Bot | None:
        return self._bots.get(bot_id)

    def ids(self):
        return tuple(self._bots)


def new_runtime(**fields):
    """Return a runtime that can run every kind of work."""
    return Runtime(kinds=all_kinds, **fields)


def as_observed(handle):
    """Return a store's or a tenant's handle as consumers see it. PostgreSQL's handles have only that form."""
    if isinstance(handle, Store):
        return ObservedCards(handle)
    return observed_cards(handle) if isinstance(handle, Tenant) else handle
