"""Make one claim from a stored queue with limits, after its first read. `admission.py` has an example."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.limits.choice import choose, new_tickets, reserved_turns
from outbox_core.engine.limits.claiming.parking import LONG_WAIT_S, Parking, Wait, note_waits, waits_of
from outbox_core.engine.limits.claiming.permits import Permits
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.limits.lasting import LastingPermit
from outbox_core.engine.model.effect import Reservation
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.telemetry.meters import LASTING_FAILURE_S, Alarm
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from outbox_core.engine.limits.choice import Candidate
    from outbox_core.engine.limits.claiming.candidates import Finder
    from outbox_core.engine.limits.claiming.reading import Reading
    from outbox_core.engine.limits.turns import QueueLimit
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store

_log = logging.getLogger("outbox.dispatcher")

_SOONEST_S = 0.001


@dataclass(frozen=True, slots=True, kw_only=True)
class Admitted:
    """What one claim under limits has got, and what should follow it."""

    claim: Claim | None
    again: Sequence[str]
    """The tenants for which another claim may succeed at once."""
    has_hidden_calls: bool
    """Whether another claim should follow even if this one got nothing, because it would consider other calls."""
    waits: Sequence[Wait]
    """When to claim again."""
    limits: Sequence[QueueLimit]
    """The limiters that it has used. They say which queue's turn is next."""
    known: Collection[str] | None
    """The tenants that are known to have due effects, if the caller has given any."""


class ClaimAttempt:
    """One claim for some tenants. Unless its scope is GIVEN_TENANTS, one tenant stands for all of them."""

    def __init__(self, store: Store, runtime: EngineRuntime, reading: Reading, tenant_ids: Sequence[str]) -> None:
        self._store = store
        self._runtime = runtime
        self._reading = reading
        self._rules = reading.rules
        self._backlog = runtime.backlogs[self._rules.queue]
        self._tenant_ids = tenant_ids
        self._open_ids = [one for one in tenant_ids if self._is_open(one)]
        """The tenants whose common limiters may allow a start."""
        self._closed_ids = [one for one in tenant_ids if one not in self._open_ids and self._needs_calls(one)]
        """The other tenants whose calls must be read all the same."""
        self._calls: list[Candidate] = []
        """The calls that it may start, in order."""
        self._started: list[Candidate] = []
        self._lost_race = False
        """Whether a concurrent claim has taken its calls, although the limits may allow others."""
        self._has_hidden_calls = False
        self._has_more_to_park = False
        self._waits: list[Wait] = []

    @property
    def meets_other_tenants(self) -> bool:
        """Whether it may consider the calls of tenants that it was not given, and so must know the paused ones."""
        reads_others = self._rules.scope is not ClaimScope.GIVEN_TENANTS or self._rules.has_keys
        return bool(self._open_ids or self._closed_ids) and reads_others

    def claim(self, finder: Finder, wanted: int, paused: Collection[str]) -> Admitted:
        """Claim up to `wanted` calls, and leave the others waiting."""
        if self._open_ids or self._closed_ids:
            self._calls = self._find(finder, wanted)
        claim = self._claim_chosen(wanted)
        self._leave_waiting(paused, finder.filling_s, parks=not finder.turns.is_in_round)
        has_more_keys = bool(self._open_ids) and finder.turns.advance(self._started)
        self._plan_next_search(finder.turns.pause_s, has_more_keys=has_more_keys)
        limits = list(self._reading.limits.values())
        self._backlog.has_concurrency |= any(limit.quota.concurrency for limit in limits)
        unread_ids = self._open_ids[wanted:]
        again = [one for one in self._open_ids if one in unread_ids or self._may_succeed(one, claim)]
        return Admitted(
            claim=claim and replace(claim, more=bool(again)),
            again=again,
            has_hidden_calls=self._has_hidden_calls,
            waits=self._waits,
            limits=limits,
            known=finder.known,
        )

    def _stands_for(self, tenant_id: str, owner_id: str) -> bool:
        """Return whether one of the claim's tenants stands for the tenant that owns a call."""
        return self._rules.scope is not ClaimScope.GIVEN_TENANTS or tenant_id == owner_id

    # Finding the calls

    def _is_open(self, tenant_id: str) -> bool:
        """Return whether a tenant's common limiters may allow a start. With tickets, that depends on the call."""
        common = self._reading.common_to(tenant_id)
        if self._rules.flow.batch and any(limit.is_claiming for limit in common if not limit.is_slots):
            return False
        return all(limit.is_open or (limit.limiter.tickets and not limit.is_full) for limit in common)

    def _needs_calls(self, tenant_id: str) -> bool:
        """Return whether the calls of a tenant that cannot start must be read, to reserve a turn or to park them."""
        closed = [limit for limit in self._reading.common_to(tenant_id) if not limit.is_open]
        waits_long = any(limit.quota.is_divided and limit.recheck_s > LONG_WAIT_S for limit in closed)
        parks = waits_long and self._rules.may_park
        reserves = any(limit.reserve_until() for limit in closed)
        may_wait_for_other_limit = len(self._rules.own) > 1
        return parks or reserves or may_wait_for_other_limit

    def _find(self, finder: Finder, wanted: int) -> list[Candidate]:
        """Return the calls within the scope that may start, in the order of their turns."""
        open_ids = self._open_ids[:wanted]
        common = self._reading.common
        if self._rules.scope is ClaimScope.DUE_LINES:
            return finder.of_lines()
        if self._rules.scope is ClaimScope.GIVEN_TENANTS:
            found = finder.of_tenants([*open_ids, *self._closed_ids], wanted)
            calls = [call for call in found if call.tenant_id in open_ids]
        elif open_ids or len(self._rules.own) == 1:
            last_tenant = common[0].limiter.last_tenant if common else self._backlog.last_tenant
            count = min((limit.most_starts(wanted) for limit in common), default=wanted)
            calls = finder.of_next_tenants(last_tenant, max(1, count))
        else:
            calls = finder.of_sample()
        return calls if open_ids else []

    # Claiming them

    def _claim_chosen(self, wanted: int) -> Claim | None:
        """Choose the calls that all their limiters allow, take their permits, claim them, and give back the rest."""
        choice = choose(self._calls, wanted)
        if not choice.chosen:
            return None
        is_batch = self._rules.flow.batch is not None
        claim_id = self._runtime.entropy.token()
        permits = Permits(self._store.limiters, claim_id, self._reading.now, is_batch=is_batch)
        permitted = permits.take(choice, wanted)
        claim = self._claim_permitted(permitted, claim_id) if permitted else None
        claimed_ids = {effect.effect_id for effect in claim.effects} if claim else set()
        self._started = [call for call in permitted if any(row["_id"] in claimed_ids for row in call.rows)]
        if self._started:
            self._backlog.last_tenant = self._started[-1].tenant_id
            self._backlog.started_at = self._runtime.clock.monotonic()
        refunded = permits.give_back_unused(self._started)
        has_rate_left = claim is not None and any(limit.quota.rate for limit in refunded)
        # Without spares, a concurrent claim can take all the chosen calls although the limits allow others.
        may_allow_others = not (permitted or choice.spares or self._rules.is_plain or is_batch)
        self._lost_race = has_rate_left or may_allow_others
        return claim

    def _claim_permitted(self, calls: Sequence[Candidate], claim_id: str) -> Claim:
        runtime = self._runtime
        rows = [{**row, "is_lock": self._is_lock(call)} for call in calls for row in call.rows]
        is_batch = self._rules.flow.batch is not None
        may_be_parked = self._rules.may_park or any(call.line for call in calls)
        tenant_ids = list(dict.fromkeys(call.tenant_id for call in calls))
        limiters = {call.effect_id: limit.key for call in calls for limit in call.limits if limit.quota.is_lasting}
        lasting = {effect_id: LastingPermit(key, claim_id, self._rules.queue) for effect_id, key in limiters.items()}
        claim = self._store.group(tenant_ids).effects.claim_due(
            len(rows),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=self._rules.queue,
            default_queue=runtime.default_queue,
            reserved=Reservation(claim_id, rows, self._reading.now, is_batch, may_be_parked, lasting),
        )
        with_rate = frozenset(call.tenant_id for call in calls if any(limit.quota.rate for limit in call.limits))
        return replace(claim, tenants_with_rate=with_rate)

    def _is_lock(self, call: Candidate) -> bool:
        """Return whether a call starts under a concurrency of 1, with the overrides that are in force."""
        quotas = [limit.quota for limit in call.limits if not limit.is_slots]
        lasting = self._rules.flow.lasting
        if lasting and not any(quota.is_lasting for quota in quotas):  # It resumes with the permit that it has.
            quotas.append(self._runtime.controls.stored.applied(lasting))
        return any(quota.concurrency == 1 for quota in quotas)

    # Whether to claim again at once

    def _plan_next_search(self, pause_s: float, *, has_more_keys: bool) -> None:
        """Plan the claim that searches further keys or parks further calls. A pause leaves the thread to other work."""
        if has_more_keys and pause_s:
            wait_s = pause_s
        else:
            self._has_hidden_calls |= has_more_keys
            if not self._has_more_to_park:
                return
            wait_s = max(_SOONEST_S, pause_s, self._backlog.bulk.wait_s(self._runtime.clock.monotonic()))
        tenant_ids = self._open_ids or self._closed_ids
        self._waits += [Wait(self._rules.planned_queue, tenant_id, wait_s) for tenant_id in tenant_ids]

    def _may_succeed(self, tenant_id: str, claim: Claim | None) -> bool:
        """Return whether another claim for a tenant that was open may succeed at once."""
        if self._lost_race or self._has_hidden_calls:
            return True
        own = (call for call in self._calls if self._stands_for(tenant_id, call.tenant_id))
        has_calls = any(call in self._started or call.can_start for call in own)
        common = self._reading.common_to(tenant_id)
        is_open = all(limit.is_open for limit in common)
        if claim is None or not (has_calls and is_open):
            return False
        return self._may_have_open_keys() if self._reading.lines else self._may_have_more(tenant_id)

    def _may_have_open_keys(self) -> bool:
        """Return whether a claim that has read lines may have left a call that its tenant and keys allow to start."""
        reading = self._reading
        rows = (*reading.parked_rows(), *reading.first.due)
        considered = {call.tenant_id for call in reading.calls.values()}
        has_other_tenants = any(row["tenant_id"] not in considered for row in rows)
        has_uncovered = not reading.is_complete and any(not call.line for call in self._started)
        has_open_key = any(call.can_start for call in reading.calls.values())
        return has_other_tenants or reading.may_hide_lines or has_uncovered or has_open_key

    def _may_have_more(self, tenant_id: str) -> bool:
        """Return whether a tenant may have due calls that this claim has not started. A new call announces itself."""
        reading = self._reading
        if not reading.first.is_complete or reading.lines:
            return True
        started_ids = {row["_id"] for call in self._started for row in call.rows}
        own = (row for row in reading.first.due if self._stands_for(tenant_id, row["tenant_id"]))
        return any(row["_id"] not in started_ids for row in own)

    # The calls that have not started

    def _leave_waiting(self, paused: Collection[str], filling_s: Mapping[str, float], *, parks: bool) -> None:
        """Store what the other calls wait for, and compute when to claim again. Only with `parks` are any parked."""
        reading = self._reading
        waiting = [call for call in reading.calls.values() if call not in self._started]
        parking = Parking(self._store.lines, reading)
        staying = parking.add([call for call in waiting if parks or call.line])
        self._try(partial(self._reserve, waiting), "reserve their turns")
        self._try(partial(self._park, parking, paused), "be parked")
        self._try(self._move_calls_without_charges, "get their keys and costs")
        note_waits(self._runtime, reading)
        waiting_ids = list(filter(self._may_have_more, self._tenant_ids))
        self._waits += waits_of(reading, waiting_ids, staying, parking.wake_times, filling_s)

    def _try(self, write: Callable[[], None], purpose: str) -> None:
        """Make a write that the next claim repeats if it fails. The claimed effects must still reach their worker."""
        failing_since = self._backlog.failing_since
        try:
            write()
        except TransientError as error:
            text = f"the waiting calls of {self._rules.queue} could not {purpose}"
            now = self._runtime.clock.monotonic()
            if self._runtime.log_throttle.is_time(text, now):
                _log.warning("%s: %s", text, error)
            if now - failing_since.setdefault(purpose, now) >= LASTING_FAILURE_S:
                self._runtime.meters.alarm(Alarm.FAILING_WRITE, self._rules.queue, f"{text}: {error}")
        else:
            failing_since.pop(purpose, None)

    def _reserve(self, waiting: Sequence[Candidate]) -> None:
        """Reserve turns and tickets, so that other queues and newer calls cannot overtake the waiting ones for ever."""
        usable = (call for call in self._calls if call in self._started or call.can_start)
        needed = {limit for call in usable for limit in call.limits}
        reading = self._reading
        common = [limit for limit in reading.common if limit.tenant_id in self._open_ids or not limit.quota.per_tenant]
        considered = {limit for call in reading.calls.values() for limit in call.limits}
        freed = [one for one in reading.limits.values() if one not in reading.common and one not in considered]
        unneeded = [one for one in (*common, *freed) if one.is_open and one not in needed]
        turns = reserved_turns(waiting, unneeded)
        tickets = new_tickets(waiting, self._started)
        if turns or tickets:
            self._store.limiters.set_waiting(turns, tickets)

    def _park(self, parking: Parking, paused: Collection[str]) -> None:
        """Write the lines and park the calls. If nothing has started, also park the backlog that hides other calls."""
        clock = self._runtime.clock
        pacing = self._backlog.bulk
        began_at = clock.monotonic()
        has_backlog = parking.has_calls and not self._reading.is_complete
        is_bulk = has_backlog and not self._started and not pacing.wait_s(began_at)
        has_more = parking.add_in_bulk(paused) if is_bulk else has_backlog
        parking.write([call.effect_id for call in self._started])
        if is_bulk:
            pacing.note(began_at, clock.monotonic(), is_busy=self._backlog.is_busy(began_at))
        self._has_more_to_park = has_more
        has_unparked = parking.unpark_obstacles(paused)
        self._has_hidden_calls |= has_unparked or parking.has_uncovered_calls

    def _move_calls_without_charges(self) -> None:
        """Move the calls that lack a key or a cost to their task's left queue, where a worker computes these.

        In the shared queue, a backlog of them would be ahead of all newer calls of other tasks.
        """
        lacking = self._reading.lacking
        if not lacking:
            return
        queue = self._rules.queue
        left = str(StoredQueue.parse(queue).left_for(StoredQueue.parse(queue).task))
        self._store.limiters.exempt(queue, lacking, left, self._runtime.default_queue)
        for tenant_id in dict.fromkeys(row["tenant_id"] for row in lacking.values()):
            hint_queue(self._runtime.hints, tenant_id, left)
        self._has_hidden_calls = True
