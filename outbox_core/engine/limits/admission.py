"""Claim from a stored queue within its concurrency and rate limits.

Such a claim is called an admission, and has these steps:

1. Read the limiters that all effects need, some due effects and the due lines. If those limiters refuse, stop.
2. Read the first calls of the tenants whose turn it is, and their other limiters; see `candidates.py`.
3. Choose the calls that all their limiters allow; see `choice.py`.
4. Take their permits, claim them, and give back what was not used; see `permits.py`.
5. Reserve turns for the calls that must wait, and park those whose key is full; see `tickets.py` and `parking.py`.

A worker that dies during step 4 leaves permits without claims, and these expire after RESERVED_FOR. If step 5 is lost,
the next claim repeats it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key
from outbox_core.engine.limits import candidates
from outbox_core.engine.limits.choice import choose
from outbox_core.engine.limits.outlook import Wait, note_waits, waits_of
from outbox_core.engine.limits.parking import LONG_WAIT_S, Parking
from outbox_core.engine.limits.permits import Permits
from outbox_core.engine.limits.reading import Reading
from outbox_core.engine.limits.rules import Rules
from outbox_core.engine.limits.survey import MAX_DUE_LINES, Source, SurveyRequest
from outbox_core.engine.limits.tickets import new_tickets, reserved_turns
from outbox_core.engine.limits.turns import Owner
from outbox_core.engine.model.effect import Reservation
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.stored_queues import is_parked, limiter_key, parked_queue, unlimited_queue
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.limits.choice import Candidate
    from outbox_core.engine.limits.turns import QueueLimit
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.handles import EngineStore

ALL_TENANTS = ""
"""Given to `is_closed` instead of a tenant's id, it asks whether the queue is closed to every tenant."""

_MAX_STARTS = 32
_MAX_PER_LINE = 8
_SPARES_PER_LINE = 2

_BUSY_S = 2.0
_BULK_GAP_WHEN_BUSY = 9
"""While calls start, the gap after parking in bulk is this multiple of its duration. Otherwise the two are equal."""


def is_closed(runtime: EngineRuntime, queue: str, tenant_id: str) -> bool:
    """Return whether this process knows, without a read, that a tenant's effects in a stored queue cannot start soon.

    The cause is a whole limit's hold or rate, a batch that waits, or a missing task. `tenant_id` may be ALL_TENANTS.
    """
    queue = runtime.named_queue(queue)
    quotas = runtime.quotas(limiter_key(queue))
    controls = runtime.controls
    if controls.is_unknown(queue):
        return True
    return bool(quotas) and (any(map(controls.is_closed, quotas)) or controls.is_filling(queue, tenant_id))


class Admission:
    """Claims from one stored queue within its limits. If tenants share a limit, it serves all tenants in turn.

    For a task with a `Batch`, a claim gets one batch of each tenant. The batch has one permit, for the effect that
    MongoDB claims last. Until that effect is claimed, the rest of the batch may still look unclaimed, so other workers
    skip the tenant until their next poll.
    """

    def __init__(self, store: EngineStore, runtime: EngineRuntime, queue: str) -> None:
        self.store = store
        self._runtime = runtime
        self._rules = rules = Rules(runtime, queue)
        self._source = Source(rules.queue, runtime.default_queue)
        self._batch = rules.flow.batch
        self._is_for_lines = is_parked(queue)
        self.across_tenants = rules.spans_tenants or self._is_for_lines
        """Whether `claim` chooses the tenants itself."""
        self.queue = parked_queue(rules.queue) if self._is_for_lines and not rules.spans_tenants else rules.queue
        """The stored queue in which the next claim is planned. A claim across tenants reads the due lines anyway."""
        self.limits: list[QueueLimit] = []
        """The limiters that the last claim has used. They say which queue's turn is next."""
        self.again: list[str] = []
        """The tenants for which another claim may succeed at once."""
        self.has_hidden_calls = False
        """Whether another claim should follow even if this one got nothing, because it would consider other calls."""
        self.waits: list[Wait] = []
        """When to claim again."""

    @classmethod
    def of(cls, store: EngineStore, runtime: EngineRuntime, queue: str) -> Admission | None:
        """Return an admission for a stored queue, or None if no limit currently applies to it."""
        limited = runtime.limits.tenant_slots or runtime.quotas(limiter_key(queue)) or is_parked(queue)
        return cls(store, runtime, queue) if limited else None

    def read_controls(self) -> None:
        """Read the holds and overrides again. A worker does not need this, because its polls refresh them."""
        self._runtime.controls.update(self.store.limiters.controls(), self.store.maintenance.estimated_now())

    def read_paused_tenants(self) -> list[str]:
        """Read the ids of the tenants that are paused."""
        scopes = [pause.scope for pause in self.store.pauses.all()]
        return [scope.tenant_id for scope in scopes if scope.kind is PauseKind.TENANT]

    @property
    def group_size(self) -> int:
        """How many tenants' effects one claim reads."""
        return candidates.group_size(self._batch)

    def time_to_start(self, tenant_id: str) -> float:
        """Return the seconds until the holds, the rates, the batch and the turns of other queues allow a start."""
        reading = self._read([tenant_id], 1)
        now = reading.now
        waits = [gate.wait_s for gate in reading.gates]
        if self._is_for_lines:
            waits.append((self.store.lines.wake_times().get(self._rules.queue, now) - now).total_seconds())
        elif self._batch and (due := self.store.surveys.waiting(self._source, [tenant_id], self._batch.size, now)):
            waits.append(self._batch.choose(due, now).wait_s)
        calls = candidates.Finder(self._runtime, reading, (), suspects=True).of_tenants([tenant_id], 1)
        waits.append(min((call.wait_s for call in calls), default=0.0))
        ahead = [other for limit in reading.limits.values() for other in limit.limiter.ahead]
        return max(waits) or min(((other.until - now).total_seconds() for other in ahead), default=0.0)

    def claim(
        self,
        tenant_ids: Sequence[str],
        wanted: int,
        *,
        suspects: bool = True,
        paused: Collection[str] | None = None,
        if_refused: bool = False,
        known: set[str] | None = None,
    ) -> Claim | None:
        """Claim up to `wanted` effects or batches, or return None. A full limit usually costs no write.

        - Without `suspects`, it skips the effects that may be killing their workers.
        - With `if_refused`, it claims only if the concurrency may have refused an earlier claim.
        - If it chooses the tenants, `paused` gives the paused ones, and `known` those that are known to have due
          effects. Each saves a read, and `known` is updated in place.
        """
        self.limits = []
        self.again = []
        self.waits = []
        self.has_hidden_calls = False
        rules = self._rules
        if_refused = if_refused and len(rules.quotas) == 1 and rules.is_plain
        if if_refused and self._batch and not self._runtime.controls.stored.applied(rules.quotas[0]).limits:
            return None
        wanted = min(wanted, _MAX_STARTS)
        reading = self._read(tenant_ids, wanted)
        served_ids = list(tenant_ids[:1] if self.across_tenants else tenant_ids)
        if if_refused:
            served_ids = [one for one in served_ids if any(gate.may_have_refused for gate in reading.gates_of(one))]
        open_ids = [one for one in served_ids if self._is_open(reading, one)]
        closed_ids = [one for one in served_ids if one not in open_ids and self._has_upkeep(reading, one)]
        if paused is None and self.across_tenants and (open_ids or closed_ids):
            paused = self.read_paused_tenants()
        paused = paused or ()
        finder = candidates.Finder(self._runtime, reading, paused, suspects=suspects)
        calls = self._find(finder, reading, open_ids[:wanted], closed_ids, wanted, known)
        claim, started, lost = self._claim_chosen(reading, calls, wanted)
        is_unserved = {call.tenant_id for call in calls if call not in started and call.can_start}
        self.limits = [
            one for one in reading.limits.values() if one not in reading.gates or one.tenant_id in served_ids
        ]
        self.has_hidden_calls = finder.has_hidden_calls
        self._leave_waiting(reading, served_ids, calls, started, paused)
        served = {call.tenant_id for call in started}
        for tenant_id in open_ids:
            has_calls = bool(served) if self.across_tenants else tenant_id in (*served, *is_unserved)
            may_succeed = claim is not None and has_calls and self._is_open(reading, tenant_id)
            if may_succeed or lost or self.has_hidden_calls or tenant_id in open_ids[wanted:]:
                self.again.append(tenant_id)
        return claim and replace(claim, more=bool(self.again))

    def _read(self, tenant_ids: Sequence[str], wanted: int) -> Reading:
        rules = self._rules
        if self.across_tenants:
            gates = [Owner(quota, tenant_ids[0]) for quota in rules.quotas if not quota.is_divided]
        else:
            gates = [Owner(quota, one) for one in tenant_ids for quota in rules.quotas if not quota.per_key]
        line_keys = set(self._runtime.backlogs[rules.queue].take_freed_keys())
        if not self.across_tenants:
            line_keys = {key for key in line_keys if split_key(key)[0] in tenant_ids}
            line_keys.update(gate.key for gate in gates if rules.may_park)
        reads_due_lines = self._is_for_lines or (self.across_tenants and rules.may_park)
        request = SurveyRequest(
            keys=[gate.key for gate in gates],
            tenant_ids=None if self.across_tenants else tenant_ids,
            line_keys=sorted(line_keys),
            rules=rules.digest() if reads_due_lines else "",
            per_line=min(wanted, _MAX_PER_LINE) + _SPARES_PER_LINE,
        )
        return Reading(self.store.surveys, self._source, rules, gates, request)

    def _is_open(self, reading: Reading, tenant_id: str) -> bool:
        """Return whether a tenant's gates may allow a start. With tickets, that depends on the call."""
        gates = reading.gates_of(tenant_id)
        if self._batch and any(gate.is_claiming for gate in gates if not gate.is_slots):
            return False
        return all(gate.is_open or (gate.limiter.tickets and not gate.is_full) for gate in gates)

    def _has_upkeep(self, reading: Reading, tenant_id: str) -> bool:
        """Return whether the calls of a tenant that cannot start must be read, to reserve a turn or to park them."""
        closed = [gate for gate in reading.gates_of(tenant_id) if not gate.is_open]
        is_long = any(gate.quota.is_divided and gate.wait_s > LONG_WAIT_S for gate in closed)
        parks = is_long and self._rules.may_park
        reserves = any(gate.reserve_until() for gate in closed)
        return parks or reserves or len(self._rules.own) > 1

    def _find(
        self,
        finder: candidates.Finder,
        reading: Reading,
        open_ids: Sequence[str],
        closed_ids: Sequence[str],
        wanted: int,
        known: set[str] | None,
    ) -> list[Candidate]:
        """Return the calls that the claim may start, in order."""
        if not (open_ids or closed_ids):
            return []
        if is_parked(self.queue):
            return finder.of_lines()
        if not self.across_tenants:
            calls = finder.of_tenants([*open_ids, *closed_ids], wanted)
        elif open_ids or len(self._rules.own) == 1:
            gates = reading.gates
            last_tenant = gates[0].limiter.last_tenant if gates else self._runtime.backlogs[self.queue].last_tenant
            count = min((gate.most_starts(wanted) for gate in gates), default=wanted)
            calls = finder.of_next_tenants(last_tenant, max(1, count), known)
        else:
            calls = finder.of_sample()
        is_short = sum(call.can_start for call in calls) < wanted
        if open_ids and is_short and self._rules.has_keys and not reading.is_complete:
            calls += finder.of_other_keys()
        if self.across_tenants:
            return calls if open_ids else []
        return [call for call in calls if call.tenant_id not in closed_ids and (self._rules.has_keys or open_ids)]

    def _claim_chosen(
        self, reading: Reading, calls: Sequence[Candidate], wanted: int
    ) -> tuple[Claim | None, list[Candidate], bool]:
        """Choose calls, take their permits and claim them. Also return whether another claim should be tried."""
        choice = choose(calls, wanted)
        if not choice.chosen:
            return None, [], False
        runtime = self._runtime
        claim_id = runtime.entropy.token()
        permits = Permits(self.store.limiters, claim_id, reading.now, is_batch=bool(self._batch))
        permitted = permits.take(choice, wanted)
        claim = self._claim_permitted(permitted, claim_id, reading) if permitted else None
        claimed_ids = {effect.effect_id for effect in claim.effects} if claim else set()
        started = [call for call in permitted if any(row["_id"] in claimed_ids for row in call.rows)]
        refunded = permits.give_back_unused(started)
        for limit in refunded:
            limit.wait_s = 0.0
        if started:
            backlog = runtime.backlogs[self._rules.queue]
            backlog.last_tenant = started[-1].tenant_id
            backlog.started_at = runtime.clock.monotonic()
        # Without spares, a concurrent claim can take all the chosen calls although the limits allow more.
        was_beaten = not permitted and not choice.spares and not self._rules.is_plain and not self._batch
        return claim, started, was_beaten or (claim is not None and any(limit.quota.rate for limit in refunded))

    def _claim_permitted(self, calls: Sequence[Candidate], claim_id: str, reading: Reading) -> Claim:
        runtime = self._runtime
        rows = [row for call in calls for row in call.rows]
        reserved = Reservation(
            claim_id, rows, reading.now, bool(self._batch), self._rules.may_park or self._is_for_lines
        )
        claim = self.store.group(list(dict.fromkeys(call.tenant_id for call in calls))).effects.claim_due(
            len(rows),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=self._source.queue,
            default_queue=self._source.default_queue,
            reserved=reserved,
        )
        with_rate = frozenset(call.tenant_id for call in calls if any(limit.quota.rate for limit in call.limits))
        return replace(claim, tenants_with_rate=with_rate)

    def _leave_waiting(
        self,
        reading: Reading,
        tenant_ids: Sequence[str],
        calls: Sequence[Candidate],
        started: Sequence[Candidate],
        paused: Collection[str],
    ) -> None:
        """Store what the other calls wait for, and compute when to claim again."""
        waiting = [call for call in reading.calls.values() if call not in started]
        needed = {limit for call in calls if call in started or call.can_start for limit in call.limits}
        unneeded = [gate for gate in reading.gates if gate in self.limits and gate.is_open and gate not in needed]
        parking = Parking(self.store.lines, reading)
        staying = parking.add(waiting)
        with suppress(TransientError):  # The claimed effects must reach their worker.
            self.store.limiters.set_waiting(reserved_turns(waiting, unneeded), new_tickets(waiting))
            self._park(reading, parking, started, paused)
        note_waits(self._runtime, reading)
        self.waits += waits_of(reading, self.queue, tenant_ids, staying, parking.wake_times)

    def _park(self, reading: Reading, parking: Parking, started: Sequence[Candidate], paused: Collection[str]) -> None:
        """Parking in bulk takes at most half of the time, and a tenth while calls start."""
        clock = self._runtime.clock
        backlog = self._runtime.backlogs[self._rules.queue]
        began_at = clock.monotonic()
        has_backlog = parking.has_calls and not reading.is_complete
        is_bulk = has_backlog and not started and began_at >= backlog.bulk_at
        has_more = parking.add_in_bulk(paused) if is_bulk else has_backlog
        parking.write([call.effect_id for call in started])
        if is_bulk:
            gap = _BULK_GAP_WHEN_BUSY if began_at < backlog.started_at + _BUSY_S else 1
            backlog.bulk_at = clock.monotonic() + gap * (clock.monotonic() - began_at)
        if has_more:
            tenant_id = next(iter(reading.calls.values())).tenant_id
            self.waits.append(Wait(self._rules.queue, tenant_id, max(0.001, backlog.bulk_at - clock.monotonic())))
        self.has_hidden_calls |= len(reading.first.lines) >= MAX_DUE_LINES and parking.has_progress
        self.has_hidden_calls |= parking.has_calls and any(call.line for call in reading.calls.values())
        if parking.unpark_obstacles(paused) or self._has_exempted(reading):
            self.has_hidden_calls = True

    def _has_exempted(self, reading: Reading) -> bool:
        """Move the calls that lack a key or a cost to the queue without limits, where a worker computes these."""
        if not reading.lacking:
            return False
        queue = self._source.queue
        self.store.limiters.exempt(queue, reading.lacking, self._source.default_queue)
        for tenant_id in {row["tenant_id"] for row in reading.lacking.values()}:
            hint_queue(self._runtime.hints, tenant_id, unlimited_queue(queue))
        return True
