"""Find the calls that a claim considers: those of the tenants and keys whose turn it is."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

from outbox_core.common.limits import MAX_COMMAND_ROWS, MAX_SHARED_TENANTS
from outbox_core.engine.limits.choice import Candidate, alternating
from outbox_core.engine.limits.claiming.key_turns import KeyTurns
from outbox_core.engine.limits.claiming.reading import by_tenant, claim_order
from outbox_core.engine.model.flow import BACKFILL_RANK

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.limits.claiming.reading import Reading
    from outbox_core.engine.limits.lines import Row
    from outbox_core.engine.model.batches import Batch
    from outbox_core.engine.runtime import EngineRuntime

Waiting: TypeAlias = "Mapping[str, Sequence[Candidate]]"
"""The calls of each tenant that has any, in the order in which they may start."""

_MAX_CONSIDERED = 256
"""Once a claim has met this many calls that it may park, it reads no further tenants."""

_SEARCHED = 32
_SEARCHED_IN_BULK = 256


def group_size(batch: Batch | None) -> int:
    """Return how many tenants' effects one claim reads."""
    return min(MAX_SHARED_TENANTS, MAX_COMMAND_ROWS // batch.size) if batch else MAX_SHARED_TENANTS


def calls_per_tenant(count: int, tenants: int, spares: int) -> int:
    """Return how many effects of each tenant a claim of `count` reads."""
    return 2 + (2 * count + spares) // tenants


class Finder:
    """Finds the candidates of one claim. The number of commands does not grow with the tenants that can be served."""

    def __init__(
        self,
        runtime: EngineRuntime,
        reading: Reading,
        paused: Collection[str],
        known: Collection[str] | None = None,
        *,
        suspects: bool,
    ) -> None:
        self.known = None if known is None else set(known)
        """The tenants that are known to have due effects, which saves a read. `of_next_tenants` corrects them."""
        self.filling_s: dict[str, float] = {}
        """How long the first of the batches that wait for more calls still waits, by the key of their first limiter."""
        self._runtime = runtime
        self._reading = reading
        self._queue = reading.source.queue
        self._batch = reading.rules.flow.batch
        self._backlog = runtime.backlogs[self._queue]
        last_keys = runtime.backlogs[reading.rules.planned_queue].last_keys
        self.turns = KeyTurns(reading, last_keys, self._backlog, runtime.clock)
        self._paused = paused
        self._suspects = suspects
        self._sampled = by_tenant(reading.first.due)
        self._parked = {} if self._batch else by_tenant(reading.parked_rows())

    def of_lines(self) -> list[Candidate]:
        """Return the first calls of the lines that were read."""
        return alternating(self._candidates(self._parked).values())

    def of_sample(self) -> list[Candidate]:
        """Return the calls that the first read has found. They show what a queue waits for, but are not its first."""
        tenant_ids = {*self._sampled, *self._parked}
        return [] if self._batch else alternating(self._merged(sorted(tenant_ids), self._sampled).values())

    def of_tenants(self, tenant_ids: Sequence[str], count: int) -> list[Candidate]:
        """Return the first calls of these tenants, for a claim of `count`."""
        return alternating(self._merged(tenant_ids, self._first_due(tenant_ids, count)).values())

    def of_next_tenants(self, last_tenant: str, count: int) -> list[Candidate]:
        """Return the calls of the tenants whose turn is next. Those with only a backfill come after the others."""
        reading = self._reading
        known = self.known
        if known is None:
            known = set() if reading.is_complete else set(reading.surveys.due_tenants(reading.source, reading.now))
        elif reading.is_complete:
            known.clear()
        known.update(self._sampled, self._parked)
        eligible = known.difference(self._paused, self._runtime.controls.filling_tenants(self._queue))
        remaining = sorted(eligible, key=lambda one: (one <= last_tenant, one))
        chosen = self._of_first_tenants(remaining, count, known)
        has_backfill = any(calls[0].row.get("rank") == BACKFILL_RANK for calls in chosen.values())
        if has_backfill and len(remaining) > 1:
            live = reading.surveys.with_live_work(reading.source, remaining)
            chosen = self._of_first_tenants([one for one in remaining if one in live], count, known) or chosen
        return alternating(chosen.values())

    def _of_first_tenants(self, tenant_ids: Sequence[str], count: int, known: set[str]) -> Waiting:
        """Return the calls of the first group of tenants that can start any. Drops idle tenants from `known`."""
        remaining = list(tenant_ids)
        size = min(count + 1, group_size(self._batch))
        while group := remaining[:size]:
            due = self._first_due(group, count)
            known.difference_update(set(group) - due.keys())
            waiting = self._merged(group, due)
            if any(call.has_open_keys for calls in waiting.values() for call in calls):
                return waiting
            del remaining[:size]
            size = group_size(self._batch)
            if self._reading.rules.has_keys and len(self._reading.calls) >= _MAX_CONSIDERED:
                self._backlog.last_tenant = group[-1]
                break
        return {}

    def _first_due(self, tenant_ids: Sequence[str], count: int) -> Mapping[str, Sequence[Row]]:
        """Return the tenants' first calls that are not parked and, with a backlog, those of one tenant's next keys."""
        spares = self._reading.spares
        size = self._batch.size + 1 if self._batch else calls_per_tenant(count, len(tenant_ids), spares)
        due = self._reading.first_due(tenant_ids, size)
        now = self._runtime.clock.monotonic()
        searched = _SEARCHED if self._backlog.is_busy(now) or self._backlog.bulk.wait_s(now) else _SEARCHED_IN_BULK
        active_ids = [one for one in due if one not in self._paused]
        found = self.turns.search(active_ids[:count], searched)
        rows = {row["_id"]: row for own in (*due.values(), found) for row in own}
        return by_tenant(rows.values())

    def _merged(self, tenant_ids: Sequence[str], due: Mapping[str, Sequence[Row]]) -> Waiting:
        """Return the tenants' parked and other calls together."""
        return self._candidates({one: [*self._parked.get(one, ()), *due.get(one, ())] for one in tenant_ids})

    def _candidates(self, rows_by_tenant: Mapping[str, Sequence[Row]]) -> Waiting:
        runs: list[Sequence[Row]] = []
        for tenant_id, found in rows_by_tenant.items():
            rows = sorted(self._reading.have_charges(found), key=claim_order)
            if tenant_id in self._paused or not rows:
                continue
            if self._batch is None:
                runs += [[row] for row in self.turns.in_order(tenant_id, rows)]
            elif batch := self._full_batch(self._batch, tenant_id, rows):
                runs.append(batch)
        waiting: dict[str, list[Candidate]] = {}
        for call in self._reading.candidates(runs, suspects=self._suspects):
            waiting.setdefault(call.tenant_id, []).append(call)
        return waiting

    def _full_batch(self, batch: Batch, tenant_id: str, due: Sequence[Row]) -> Sequence[Row]:
        """Return a tenant's batch if it can start. Otherwise note how long it waits for more calls."""
        now = self._reading.now
        effects, wait_s = batch.choose(due, now)
        self._runtime.controls.note_filling(self._queue, tenant_id, now, wait_s)
        if not wait_s:
            return effects
        key = self._reading.common_to(tenant_id)[0].key
        self.filling_s[key] = min(self.filling_s.get(key, wait_s), wait_s)
        return ()
