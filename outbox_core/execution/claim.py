"""What a slice has in hand of one claim, shared between the thread that runs rows and the heart."""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.domain.effect import PROJECTION
from outbox_core.domain.event import Event
from outbox_core.domain.limits import DONE_TTL
from outbox_core.domain.pause import holds
from outbox_core.domain.subscription import Subscription
from outbox_core.heartbeat import MAX_WAIT_S, Heartbeat

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping
    from datetime import datetime

    from outbox_core.domain.board import Binding
    from outbox_core.domain.effect import Claim, Effect, Settlement
    from outbox_core.domain.event import Undecodable
    from outbox_core.domain.pause import Scope
    from outbox_core.ports.runtime import Clock, Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.heart")


_ROW_MAY_HAVE_LEFT = DONE_TTL / 2
"""A done row stays twice as long; the difference is for a server's clock that was set."""


class ClaimState:
    """Rows waiting, the one that runs, and outcomes not yet written; one lock decides between runner and heart."""

    def __init__(self, claim: Claim, clock: Clock, lease: timedelta) -> None:
        self.claim = claim
        self._clock = clock
        self._lock = threading.Lock()
        self._sent_at = claim.lease_ends - lease.total_seconds()
        self._lease_ends = claim.lease_ends
        self._waiting = dict.fromkeys(effect.effect_id for effect in claim.effects)
        self._running: str | None = None
        self._running_until = 0.0
        self._running_lease_ends = 0.0
        self._unrenewed: set[str] = set()
        self._leaving: list[str] = []
        self._gave_back = False
        self._decided: dict[str, Settlement] = {}

    @property
    def lease_ends(self) -> float:
        """Until when the rows are ours, on the clock's monotonic time."""
        return self._lease_ends

    @property
    def lease_is_over(self) -> bool:
        """The row that runs may be another's: it begins nothing any more.

        Beyond its own limit it is renewed no more, while the rows that wait are.
        """
        with self._lock:
            return self._clock.monotonic() >= self._running_lease_ends

    @property
    def gave_back(self) -> bool:
        """Rows were taken to be released: they are still due."""
        return self._gave_back

    def server_now(self) -> datetime:
        """Return the server's time as this worker knows it: the claim's, and what has passed here since."""
        return self.claim.claimed_at + timedelta(seconds=self._clock.monotonic() - self._sent_at)

    def start(self, effect_id: str, limit: timedelta) -> bool:
        """Take a row to run it; False where it was released, or where the lease is over before its turn (E27)."""
        with self._lock:
            now = self._clock.monotonic()
            if effect_id not in self._waiting or now >= self._lease_ends:
                return False
            del self._waiting[effect_id]
            self._running, self._running_until = effect_id, now + limit.total_seconds()
            self._running_lease_ends = self._lease_ends
            return True

    def leave_out(self, effect_id: str) -> None:
        """Do not renew this row: its lease was set for its whole run, and a renewal would undo its transaction."""
        with self._lock:
            self._unrenewed.add(effect_id)

    def finish(self, effect_id: str, settlement: Settlement | None) -> None:
        """Put down what ran; without a settlement nothing is left to write for it."""
        with self._lock:
            self._running = None
            if settlement is not None:
                self._decided[effect_id] = settlement

    def take_waiting(self) -> list[str]:
        """Take all rows that did not start, to release them; they are given again until they are `let_go`.

        None of them starts any more: a release whose answer was lost may have made it another worker's.
        """
        with self._lock:
            self._leaving += self._waiting
            self._waiting.clear()
            self._gave_back = self._gave_back or bool(self._leaving)
            return list(self._leaving)

    def let_go(self) -> None:
        """Note that all that was taken to be released is released."""
        with self._lock:
            self._leaving.clear()

    def take_decided(self) -> Mapping[str, Settlement]:
        """Take the outcomes that are not written yet."""
        with self._lock:
            taken, self._decided = self._decided, {}
            return taken

    def put_back(self, decided: Mapping[str, Settlement]) -> None:
        """Keep outcomes whose write failed."""
        with self._lock:
            self._decided = {**decided, **self._decided}

    def to_renew(self) -> list[str]:
        """Return the rows whose lease must go on: all in hand, but one that runs beyond its own limit."""
        with self._lock:
            running = [self._running] if self._running and self._clock.monotonic() < self._running_until else []
            held = [*self._waiting, *running, *self._decided]
            return [effect_id for effect_id in held if effect_id not in self._unrenewed]

    def renewed(self, effect_ids: Collection[str], lease_ends: float) -> None:
        """Note that the lease of these, which `to_renew` gave, goes on until `lease_ends`."""
        with self._lock:
            self._lease_ends = lease_ends
            if self._running in effect_ids:
                self._running_lease_ends = lease_ends


class ClaimHeartbeat(Heartbeat):
    """Beats while its block is open.

    At `slice_ends` it gives back what has not started and writes what is decided, so that one long bot holds neither;
    every third of a lease it renews what is in hand and lets `extend_slot` keep the slice's slot.
    """

    def __init__(
        self,
        store: TenantStore,
        runtime: Runtime,
        hand: ClaimState,
        *,
        slice_ends: float,
        write_decided: Callable[[], None],
        extend_slot: Callable[[], None],
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._hand = hand
        self._slice_ends = slice_ends
        self._write_decided = write_decided
        self._extend_slot = extend_slot
        super().__init__("outbox-heart")

    def _beat(self) -> None:
        clock, limits = self._runtime.clock, self._runtime.limits
        period = min(limits.renew_interval, limits.slot_hold / 3).total_seconds()
        renew_at = clock.monotonic() + period
        end_at, ended = self._slice_ends, False
        while True:
            next_at = renew_at if ended else min(renew_at, end_at)
            if self._stopped_within(next_at - clock.monotonic()):
                return
            now = clock.monotonic()
            try:
                if now >= renew_at:
                    renew_at = now + period
                    self._renew(now)
                if not ended and now >= end_at:
                    # Again a moment later where the store does not answer, as at a failover.
                    end_at = now + MAX_WAIT_S
                    self._end_slice()
                    ended = True
            except Exception:  # noqa: BLE001 - the named edge: the heart
                # A beat that fails must not stop the heart; what it left undone the lease's end does.
                _log.exception("tenant %s: a heart beat failed", self._store.tenant_id)

    def _end_slice(self) -> None:
        released = self._hand.take_waiting()
        if released:
            self._store.effects.release(self._hand.claim, released)
            self._hand.let_go()
        self._write_decided()

    def _renew(self, now: float) -> None:
        in_hand = self._hand.to_renew()
        lease = self._runtime.limits.effect_lease
        if in_hand and self._store.effects.renew(self._hand.claim, in_hand, lease) == len(in_hand):
            self._hand.renewed(in_hand, now + lease.total_seconds())
        self._extend_slot()


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutionContext:
    """Finished runs by effect, rules by id, events by id, bindings by board; for what cannot be read, why.

    `pauses` are those that stand, read where a rule is gone. `just_matched` says that the rows were made by these very
    rules, as they were read: asked again, they match again.
    """

    finished: frozenset[str]
    rules: Mapping[str, Subscription | str]
    events: Mapping[str, Event | Undecodable]
    bindings: Mapping[str, Binding | str]
    pauses: frozenset[Scope] = frozenset()
    just_matched: bool = False

    def waits(self, effect: Effect) -> bool:
        """Say whether a pause holds this launch: that of its rule or, where it is gone, of its id or its bot."""
        rule = self.rules.get(effect.sub_id)
        if rule is None:
            return holds(self.pauses, effect.sub_id, effect.bot_id)
        return isinstance(rule, Subscription) and rule.enabled and rule.paused


def read_context(store: TenantStore, claim: Claim) -> ExecutionContext:
    """Read what the rows of a claim need, each kind in one call, none for what it does not hold.

    Rules and bindings are read as they are now (E34). Raises TransientError.
    """
    launches = [effect for effect in claim.effects if effect.kind != PROJECTION]
    boards = {effect.attributes.snapshot.board for effect in claim.effects if effect.kind == PROJECTION}
    events = store.log.get({effect.event_id for effect in claim.effects})
    ran = [one.effect_id for one in launches if _may_have_run(one, events.get(one.event_id))]
    rules = store.subscriptions.get({one.sub_id for one in launches}) if launches else {}
    return ExecutionContext(
        finished=store.effects.finished_runs(ran) if ran else frozenset(),
        rules=rules,
        events=events,
        bindings=store.boards.bindings(boards) if boards else {},
        pauses=store.subscriptions.pauses() if any(one.sub_id not in rules for one in launches) else frozenset(),
    )


def _may_have_run(effect: Effect, event: Event | Undecodable | None) -> bool:
    """Say whether there may be a run record of an earlier claim: a row that is claimed for the first time has none."""
    return effect.claims > 1 or not isinstance(event, Event) or may_be_made_again(event, effect.created_at)


def may_be_made_again(event: Event, made_at: datetime) -> bool:
    """Say whether a row that is made now may have been there before: done, and gone with its TTL (E37).

    As where a lost cursor has the log drained once more. It is then at least that much younger than its event.
    """
    return made_at - event.recorded_at >= _ROW_MAY_HAVE_LEFT
