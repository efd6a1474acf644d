"""The state of a claim, the heartbeat that renews its leases, and the data that its effects need."""

from __future__ import annotations

import logging
import math
import threading
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.domain.effect import PROJECTION
from outbox_core.domain.event import Event
from outbox_core.domain.limits import DONE_TTL
from outbox_core.domain.pause import holds
from outbox_core.domain.subscription import Subscription
from outbox_core.heartbeat import MAX_WAIT_S, Heartbeat

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.board import Binding
    from outbox_core.domain.effect import Claim, Effect, Settlement
    from outbox_core.domain.event import Undecodable
    from outbox_core.domain.pause import Scope
    from outbox_core.ports.group import EffectWriter
    from outbox_core.ports.runtime import Clock, Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.heart")


_RECREATION_MIN_AGE = DONE_TTL / 2
"""Half the retention of a done effect. The other half is a margin for adjustments of the server clock."""


class ClaimState:
    """A claim's waiting effects, running effect and unwritten settlements, shared with the heartbeat thread."""

    def __init__(self, claim: Claim, clock: Clock, lease: timedelta) -> None:
        self.claim = claim
        self._first_started_at: float | None = None
        self._writing_s = 0.0
        self._writing_since: float | None = None
        self._clock = clock
        self._lock = threading.Lock()
        self._sent_at = claim.lease_ends - lease.total_seconds()
        self._lease_ends = claim.lease_ends
        self._waiting = dict.fromkeys(effect.effect_id for effect in claim.effects)
        self._running: str | None = None
        self._running_deadline = 0.0
        self._running_lease_ends = 0.0
        self._unrenewed: set[str] = set()
        self._releasing: list[str] = []
        self._settlements: dict[str, Settlement] = {}

    @property
    def lease_ends(self) -> float:
        """When the claim's lease expires, in monotonic time."""
        return self._lease_ends

    @property
    def running_lease_expired(self) -> bool:
        """Whether the running effect's lease has expired, in which case it must start no further work.

        This can precede `lease_ends`: an effect past its time limit is no longer renewed, but waiting effects are.
        """
        with self._lock:
            return self._clock.monotonic() >= self._running_lease_ends

    @property
    def has_settlements(self) -> bool:
        """Whether any settlement is waiting to be written."""
        return bool(self._settlements)

    def overrun_at(self, budget_s: float, limit_s: float) -> float:
        """Return the earliest time at which the effects can have run for `budget_s`, or `limit_s` including writes.

        A slow store is no reason to release effects, which would only add to its load.
        """
        with self._lock:
            now = self._clock.monotonic()
            first = now if self._first_started_at is None else self._first_started_at
            writing_s = self._writing_s + (0.0 if self._writing_since is None else now - self._writing_since)
            return first + min(budget_s + writing_s, limit_s)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Exclude the block from the time that the effects have run."""
        self._writing_since = started = self._clock.monotonic()
        try:
            yield
        finally:
            with self._lock:
                self._writing_s += self._clock.monotonic() - started
                self._writing_since = None

    def server_now(self) -> datetime:
        """Estimate the server time from the claim's timestamp and the local time elapsed since."""
        return self.claim.claimed_at + timedelta(seconds=self._clock.monotonic() - self._sent_at)

    def start(self, effect_id: str, limit: timedelta | None) -> bool:
        """Mark an effect as running. Returns False if it was released or the lease has expired (E27)."""
        with self._lock:
            now = self._clock.monotonic()
            if effect_id not in self._waiting or now >= self._lease_ends:
                return False
            del self._waiting[effect_id]
            if self._first_started_at is None:
                self._first_started_at = now
            self._running = effect_id
            self.limit_running(limit)
            self._running_lease_ends = self._lease_ends
            return True

    def limit_running(self, limit: timedelta | None) -> None:
        """Renew the running effect's lease for `limit` from now, or for as long as it runs."""
        self._running_deadline = math.inf if limit is None else self._clock.monotonic() + limit.total_seconds()

    def is_stuck(self, grace: timedelta) -> bool:
        """Return whether an effect is still running `grace` after its time limit."""
        with self._lock:
            overdue_s = self._clock.monotonic() - self._running_deadline
            return self._running is not None and overdue_s > grace.total_seconds()

    def exclude_from_renewal(self, effect_id: str) -> None:
        """Exclude an effect whose lease covers its whole run, because a renewal would abort its transaction."""
        with self._lock:
            self._unrenewed.add(effect_id)

    def finish(self, effect_id: str, settlement: Settlement | None) -> None:
        """Mark the effect as finished, and queue its settlement if it has one."""
        with self._lock:
            self._running = None
            if settlement is not None:
                self._settlements[effect_id] = settlement

    def take_waiting(self) -> list[str]:
        """Take the unstarted effects for release. Every call returns them until `mark_released`.

        They can no longer start, because a release whose response was lost may have passed them to another worker.
        """
        with self._lock:
            self._releasing += self._waiting
            self._waiting.clear()
            return list(self._releasing)

    def mark_released(self) -> None:
        """Record that the effects from `take_waiting` were released."""
        with self._lock:
            self._releasing.clear()

    def take_settlements(self) -> Mapping[str, Settlement]:
        """Remove and return the unwritten settlements."""
        with self._lock:
            settlements, self._settlements = self._settlements, {}
            return settlements

    def restore_settlements(self, settlements: Mapping[str, Settlement]) -> None:
        """Queue settlements again after a failed write."""
        with self._lock:
            self._settlements = {**settlements, **self._settlements}

    def to_renew(self) -> list[str]:
        """Return the effects whose leases need renewal. An effect past its time limit is excluded."""
        with self._lock:
            running = [self._running] if self._running and self._clock.monotonic() < self._running_deadline else []
            held = [*self._waiting, *running, *self._settlements]
            return [effect_id for effect_id in held if effect_id not in self._unrenewed]

    def mark_renewed(self, effect_ids: Collection[str], lease_ends: float) -> None:
        """Record that these effects from `to_renew` are leased until `lease_ends`."""
        with self._lock:
            self._lease_ends = lease_ends
            if self._running in effect_ids:
                self._running_lease_ends = lease_ends


class ClaimHeartbeat(Heartbeat):
    """Renews a claim's leases and extends its slot, at least three times per lease.

    Once the effects have run for `overrun_after`, it calls `on_overrun` until that succeeds.
    """

    def __init__(
        self,
        effects: EffectWriter,
        runtime: Runtime,
        state: ClaimState,
        *,
        overrun_after: timedelta,
        on_overrun: Callable[[], None],
        extend_slot: Callable[[], None],
    ) -> None:
        self._effects = effects
        self._runtime = runtime
        self._state = state
        self._started_at = runtime.clock.monotonic()
        self._overrun_s = overrun_after.total_seconds()
        self._on_overrun = on_overrun
        self._extend_slot = extend_slot
        super().__init__("outbox-heart")

    def _beat(self) -> None:
        clock, limits = self._runtime.clock, self._runtime.limits
        period = min(limits.renew_interval, limits.slot_hold / 3).total_seconds()
        renew_at = self._started_at + period
        overrun_at = partial(self._state.overrun_at, self._overrun_s, limits.slice_time.total_seconds())
        retry_at, ended = self._started_at, False
        while True:
            next_at = renew_at if ended else min(renew_at, max(overrun_at(), retry_at))
            if self._stopped_within(next_at - clock.monotonic()):
                return
            now = clock.monotonic()
            if self._state.is_stuck(limits.kill_grace):
                self._runtime.abort()
            try:
                if now >= renew_at:
                    renew_at = now + period
                    self._renew(now)
                if not ended and now >= max(overrun_at(), retry_at):
                    # Retry shortly if the store is unavailable, for example during a failover.
                    retry_at = now + MAX_WAIT_S
                    self._on_overrun()
                    ended = True
            except Exception:  # noqa: BLE001 - the heartbeat must survive any error
                # Lease expiry recovers anything left unfinished.
                _log.exception("claim %s: heartbeat failed", self._state.claim.claim_id)

    def _renew(self, now: float) -> None:
        effect_ids = self._state.to_renew()
        lease = self._runtime.limits.effect_lease
        if effect_ids and self._effects.renew(self._state.claim, effect_ids, lease) == len(effect_ids):
            self._state.mark_renewed(effect_ids, now + lease.total_seconds())
        self._extend_slot()


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutionContext:
    """The data needed to run a claim's effects. An unreadable subscription or binding is given as its error string.

    `finished` holds the ids of effects with a successful run. `pauses` is loaded for tasks and deleted subscriptions.
    `just_matched` means that these same subscriptions created the effects, so matching again is unnecessary.
    """

    finished: frozenset[str]
    subscriptions: Mapping[str, Subscription | str]
    events: Mapping[str, Event | Undecodable]
    bindings: Mapping[str, Binding | str]
    pauses: frozenset[Scope] = frozenset()
    just_matched: bool = False

    @classmethod
    def of_tasks(cls, pauses: frozenset[Scope]) -> ExecutionContext:
        """Return the context for a claim that holds only tasks."""
        return cls(finished=frozenset(), subscriptions={}, events={}, bindings={}, pauses=pauses)

    def is_paused(self, effect: Effect) -> bool:
        """Return whether the effect's subscription is paused or, if it was deleted, its id or bot is."""
        subscription = self.subscriptions.get(effect.sub_id)
        if subscription is None:
            return holds(self.pauses, effect.sub_id, effect.bot_id)
        return isinstance(subscription, Subscription) and subscription.enabled and subscription.paused


def read_context(store: TenantStore, effects: Sequence[Effect]) -> ExecutionContext:
    """Read the data for claimed effects, with at most one query per kind. Raises TransientError.

    Subscriptions and bindings are read in their current state (E34).
    """
    has_tasks = any(effect.call is not None for effect in effects)
    effects = [effect for effect in effects if effect.call is None]
    if not effects:
        return ExecutionContext.of_tasks(store.subscriptions.pauses())
    launches = [effect for effect in effects if effect.kind != PROJECTION]
    boards = {effect.attributes.snapshot.board for effect in effects if effect.kind == PROJECTION}
    events = store.log.get({effect.event_id for effect in effects})
    maybe_run_ids = [effect.effect_id for effect in launches if _may_have_run(effect, events.get(effect.event_id))]
    subscriptions = store.subscriptions.get({effect.sub_id for effect in launches}) if launches else {}
    return ExecutionContext(
        finished=store.effects.finished_runs(maybe_run_ids) if maybe_run_ids else frozenset(),
        subscriptions=subscriptions,
        events=events,
        bindings=store.boards.bindings(boards) if boards else {},
        pauses=store.subscriptions.pauses()
        if has_tasks or any(effect.sub_id not in subscriptions for effect in launches)
        else frozenset(),
    )


def _may_have_run(effect: Effect, event: Event | Undecodable | None) -> bool:
    """Return whether an earlier claim may have left a run record."""
    return effect.claims > 1 or not isinstance(event, Event) or may_be_recreated(event, effect.created_at)


def may_be_recreated(event: Event, created_at: datetime) -> bool:
    """Return whether an effect may be a duplicate of one that finished and was removed by its TTL (E37).

    This happens if the log is drained again after the cursor is lost. The effect is then much newer than its event.
    """
    return created_at - event.recorded_at >= _RECREATION_MIN_AGE
