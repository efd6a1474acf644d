"""A tenant's in-memory effect outbox: creating, claiming and settling effects."""

from __future__ import annotations

from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, require_own, task_key
from outbox_core.common.limits import CLAIM_ARRIVAL, MAX_RESULT_BYTES, MAX_STOPPED_WORKERS
from outbox_core.common.payload import json_bytes
from outbox_core.effects import states as lifecycle
from outbox_core.effects.model import MALFORMED_ROW, Claim, NewTask, Revoked, expired_twice
from outbox_core.effects.order import candidate_limit, select_candidates
from outbox_core.effects.outcomes import TransitionValues, bounded
from outbox_core.effects.states import State
from outbox_core.effects.store import Settled
from outbox_core.errors import ClaimLostError, EffectNotFoundError
from outbox_core.stores.memory.documents import storable_document
from outbox_core.stores.memory.effects.audit import AuditedRows
from outbox_core.stores.memory.effects.dead_letters import DeadRows
from outbox_core.stores.memory.effects.ordering import OrderedRows
from outbox_core.stores.memory.effects.pausing import PausedRows
from outbox_core.stores.memory.effects.queries import PagingRows
from outbox_core.stores.memory.effects.rows import apply_edge, count_of, due_time, effect_of, may_take, new_document
from outbox_core.stores.memory.limiters import MemoryLimiters
from outbox_core.stores.memory.transactions import inside

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.limits import Limiter
    from outbox_core.effects.model import Effect, NewEffect, Reservation
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.effects.states import Edge
    from outbox_core.stores.memory.database import Document, MemoryDatabase, MemoryTransaction

_EFFECTS = "trigger_effects"
_RUNS = "runs"
_TENANTS = "tenant_slots"


class MemoryEffectStore(AuditedRows, PagingRows, DeadRows, PausedRows, OrderedRows):
    """Implements ports.effect_outbox.EffectOutbox."""

    def __init__(
        self, database: MemoryDatabase, tenant_id: str, limits: Limits, clock: Clock, entropy: Entropy
    ) -> None:
        self._database = database
        self._tenant_id = tenant_id
        self._limits = limits
        self._clock = clock
        self._entropy = entropy

    def check(self, effect: NewEffect) -> None:
        self._born(effect, self._database.clock.now())

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        rows = [self._born(effect, now) for effect in effects]
        with self._database.lock:
            return frozenset(row["_id"] for row in rows if self._database.insert(_EFFECTS, row) is None)

    def enqueue(self, tasks: Sequence[NewTask], transaction: Transaction | None = None) -> datetime:
        opened = None if transaction is None else inside(transaction)
        for task in tasks:
            require_own(self._tenant_id, task.tenant_id, "a task")
        with self._database.lock:
            now = self._database.clock.now()
            self._database.expire(now)
            revocations = self._database.documents("revocations")
            for task in tasks:
                row = storable_document(task.document(now, revocations, self._position(task, opened)))
                if self._row(row["_id"], opened) is None:
                    self._database.put(_EFFECTS, row, opened)
        return now

    def revoke(self, task_ids: Sequence[str]) -> Sequence[Revoked]:
        revoked = []
        with self._database.lock:
            for task_id in sorted(set(task_ids)):
                row = self._row(task_key(self._tenant_id, task_id))
                if row is not None and row["state"] in lifecycle.UNFINISHED:
                    claimed = row["state"] == State.CLAIMED
                    due = row["not_before"] if claimed else min(row["not_before"], self._database.clock.now())
                    self._database.put(_EFFECTS, {**row, "revoked": True, "not_before": due})
                    revoked.append(Revoked(self._tenant_id, task_id, row.get("queue") or "", claimed))
        return revoked

    def claim_due(
        self,
        limit: int,
        *,
        worker: str,
        lease: timedelta,
        crowded: bool = False,
        queue: str = "",
        reserved: Reservation | None = None,
        suspects: bool = True,
    ) -> Claim:
        claim_id = reserved.claim_id if reserved else self._entropy.token()
        values = TransitionValues(claim_id=claim_id, worker=worker, duration=lease)
        lease_ends = self._clock.monotonic() + lease.total_seconds()
        with self._database.lock:
            now = self._database.clock.now()
            self._database.expire(now)
            due = self._due(now, queue)
            if not suspects:
                due = [row for row in due if not expired_twice(row)]
            if reserved is not None:
                ids = {row["_id"] for row in reserved.rows if now < reserved.at + CLAIM_ARRIVAL}
                due = [row for row in due if row["_id"] in ids]
            chosen, more = self._candidates(limit, due, values.claim_id, crowded=crowded)
            claimed = [self._claim(row, now, values) for row in chosen]
            effects = sorted(
                (e for e in claimed if e is not None), key=lambda effect: (effect.rank, effect.due_at, effect.effect_id)
            )
            parked = len(claimed) - len(effects) if chosen else self._park_unreachable(now)
        return Claim(
            claim_id=values.claim_id,
            worker=worker,
            effects=tuple(effects),
            claimed_at=now,
            lease_ends=lease_ends,
            more=more,
            dead_lettered=parked,
        )

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        return len(self._move(claim, effect_ids, lifecycle.RENEW, TransitionValues(duration=lease)))

    def release(self, claim: Claim, effect_ids: Iterable[str]) -> int:
        return len(self._move(claim, effect_ids, lifecycle.RELEASE, TransitionValues()))

    def reclaim(self, *, except_worker: str = "") -> int:
        with self._database.lock:
            now = self._database.clock.now()
            others = [row for row in self._own() if row.get("claimed_by") != except_worker]
            expired = [row for row in others if may_take(row, lifecycle.RECLAIM, now)]
            expired.sort(key=lambda row: row["not_before"])
            del expired[self._limits.claim_batch :]
            stopped = (self._database.get(_TENANTS, self._tenant_id) or {}).get("stopped_workers", ())
            values = TransitionValues(stopped_workers=tuple(stopped))
            for row in expired:
                self._database.put(_EFFECTS, apply_edge(row, lifecycle.RECLAIM, now, values))
        return len(expired)

    def mark_shutdown(self, worker: str) -> None:
        key = self._tenant_id
        with self._database.lock:
            tenant = self._database.get(_TENANTS, key) or {"_id": key, "tenant_id": key}
            workers = [*tenant.get("stopped_workers", ()), worker]
            self._database.put(_TENANTS, {**tenant, "stopped_workers": workers[-MAX_STOPPED_WORKERS:]})

    def finished_runs(self, effect_ids: Iterable[str]) -> frozenset[str]:
        with self._database.lock:
            runs = [self._run(effect_id) for effect_id in effect_ids]
        return frozenset(
            run["_id"]
            for run in runs
            if run is not None and run.get("error") is None and isinstance(run.get("finished_at"), datetime)
        )

    def settle(self, claim: Claim, settlements: Mapping[str, Settlement]) -> Settled:
        effects = {effect.effect_id: effect for effect in claim.effects}
        with self._database.lock:
            for effect_id, settlement in settlements.items():
                self._record_run(claim, effects.get(effect_id), settlement, None)
            owned = {
                effect_id
                for effect_id, settlement in settlements.items()
                if self._move(claim, [effect_id], settlement.edge, settlement.transition_values())
                or self._state_under(claim, effect_id) == settlement.edge.target.value
            }
        return Settled(frozenset(owned), frozenset(settlements) - owned)

    def settle_claims(self, claims: Sequence[tuple[Claim, Mapping[str, Settlement]]]) -> Settled:
        results = [self.settle(claim, settlements) for claim, settlements in claims]
        owned = frozenset(key for result in results for key in result.owned)
        return Settled(owned, frozenset(key for result in results for key in result.fenced_out))

    def mark_consumed(self, transaction: Transaction, claim: Claim, effect_id: str) -> None:
        opened = inside(transaction)
        if not self._move(claim, [effect_id], lifecycle.MARK_CONSUMED, TransitionValues(), opened):
            raise ClaimLostError(f"effect {effect_id} is not held by claim {claim.claim_id} any more")

    def settle_in(self, transaction: Transaction, claim: Claim, effect_id: str, settlement: Settlement) -> None:
        opened = inside(transaction)
        effects = {effect.effect_id: effect for effect in claim.effects}
        with self._database.lock:
            self._record_run(claim, effects.get(effect_id), settlement, opened)
            if not self._move(claim, [effect_id], settlement.edge, settlement.transition_values(), opened):
                raise ClaimLostError(f"effect {effect_id} is not held by claim {claim.claim_id} any more")

    def next_due(self) -> datetime | None:
        with self._database.lock:
            return min((due for row in self._own() if (due := due_time(row)) is not None), default=None)

    def limiter(self, bot_id: str) -> Limiter | None:
        found = map(MemoryLimiters(self._database).read, (bot_id, join_key(self._tenant_id, bot_id)))
        return max((one for one in found if one.limits), key=lambda one: one.granted_at, default=None)

    def get(self, effect_id: str) -> Mapping[str, Any]:
        with self._database.lock:
            row, run = self._row(effect_id), self._run(effect_id)
        if row is None:
            raise EffectNotFoundError(f"effect {effect_id} of {self._tenant_id} does not exist")
        return deepcopy({**row, "run": run})

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        with self._database.lock:
            rows = [
                row
                for row in self._own()
                if self._keyed(row)
                and row["_id"] > after
                and (state is None or row.get("state") == state)
                and (sub_id is None or row.get("sub_id") == sub_id)
            ]
        return deepcopy(sorted(rows, key=lambda row: str(row["_id"]))[:limit])

    def _born(self, effect: NewEffect, now: datetime) -> Document:
        require_own(self._tenant_id, effect.tenant_id, "an effect")
        return new_document(effect, now)

    def _own(self) -> Iterator[Document]:
        for row in self._database.documents(_EFFECTS).values():
            if row.get("tenant_id") == self._tenant_id:
                yield row

    def _keyed(self, row: Document) -> bool:
        """Return whether the effect's key belongs to this tenant. Lists and counts select by key."""
        return str(row["_id"]).startswith(join_key(self._tenant_id, ""))

    def _row(self, effect_id: str, opened: MemoryTransaction | None = None) -> Document | None:
        row = self._database.get(_EFFECTS, effect_id, opened)
        return row if row is not None and row.get("tenant_id") == self._tenant_id else None

    def _run(self, effect_id: str, opened: MemoryTransaction | None = None) -> Document | None:
        run = self._database.get(_RUNS, effect_id, opened)
        return run if run is not None and run.get("tenant_id") == self._tenant_id else None

    def _due(self, now: datetime, queue: str) -> Sequence[Document]:
        """Return a queue's due effects in order. As in MongoDB, a missing rank sorts first."""
        queued = (row for row in self._own() if row.get("queue") == (queue or None))
        due = [row for row in queued if may_take(row, lifecycle.CLAIM, now)]
        due.sort(key=lambda row: ("rank" in row, count_of(row, "rank"), row["not_before"]))  # Ties keep creation order.
        return due

    def _candidates(
        self, limit: int, due: Sequence[Document], claim_id: str, *, crowded: bool
    ) -> tuple[Sequence[Document], bool]:
        """Return the oldest due effects for one claim, and whether more are due."""
        window = candidate_limit(limit, crowded=crowded)
        candidates = due[:window]
        shared = _choose(candidates) if candidates else []
        chosen = select_candidates(shared, limit, claim_id, crowded=crowded and len(candidates) == window)
        return chosen, len(chosen) < len(candidates)

    def _claim(self, row: Document, now: datetime, values: TransitionValues) -> Effect | None:
        """Claim an effect. If it is malformed, dead-letter it under the claim and return None."""
        claimed = apply_edge(row, lifecycle.CLAIM, now, values)
        self._database.put(_EFFECTS, claimed)
        try:
            return effect_of(claimed)
        except ValueError as error:
            self._park(claimed, now, str(error))
            return None

    def _park_unreachable(self, now: datetime) -> int:
        """Dead-letter live effects with an invalid due time, which would never run."""
        broken = [row for row in self._own() if may_take(row, lifecycle.PARK_MALFORMED, now)]
        for row in broken[: self._limits.claim_batch]:
            self._park(row, now, "not_before: not a date in the supported range")
        return len(broken[: self._limits.claim_batch])

    def _park(self, row: Document, now: datetime, error: str) -> None:
        values = TransitionValues(error=bounded(f"malformed: {error}"), error_class=MALFORMED_ROW)
        self._database.put(_EFFECTS, apply_edge(row, lifecycle.PARK_MALFORMED, now, values))

    def _state_under(self, claim: Claim, effect_id: str) -> str | None:
        """Return the effect's state if it has this claim's id, otherwise None."""
        with self._database.lock:
            row = self._row(effect_id)
        return None if row is None or row.get("claim_id") != claim.claim_id else str(row["state"])

    def _move(
        self,
        claim: Claim,
        effect_ids: Iterable[str],
        edge: Edge,
        values: TransitionValues,
        opened: MemoryTransaction | None = None,
    ) -> Sequence[str]:
        """Apply a transition to the effects that the claim holds and return their ids."""
        moved = []
        with self._database.lock:
            now = self._database.clock.now()
            for effect_id in effect_ids:
                row = self._row(effect_id, opened)
                if row is None:
                    continue
                if may_take(row, edge, now, claim.claim_id):
                    self._database.put(_EFFECTS, apply_edge(row, edge, now, values), opened)
                    moved.append(effect_id)
        return moved

    def _record_run(
        self, claim: Claim, effect: Effect | None, settlement: Settlement, opened: MemoryTransaction | None
    ) -> None:
        """Write a run record, unless a newer claim has written one."""
        run = settlement.run
        if effect is None or run is None:
            return
        before = self._run(effect.effect_id, opened)
        held = None if before is None else (before["claims"], before["claim_id"])
        if held is not None and held[0] >= effect.claims and held != (effect.claims, claim.claim_id):
            return
        keeps = run.result is None or json_bytes(run.result, "the result") <= MAX_RESULT_BYTES
        document = {
            **(before or {}),
            "_id": effect.effect_id,
            "tenant_id": self._tenant_id,
            "claims": effect.claims,
            "claim_id": claim.claim_id,
            "claimed_by": claim.worker,
            "bot_id": run.bot_id,
            "args": dict(run.args),
            "started_at": run.started_at,
            "finished_at": run.finished_at,
            "result": run.result if keeps else None,
            "result_dropped": not keeps,
            "error": run.error,
        }
        self._database.put(_RUNS, storable_document(document), opened)


def _choose(candidates: Sequence[Document]) -> Sequence[Document]:
    """Choose the oldest effect if it must run alone, otherwise all effects that can share a batch (E28)."""
    oldest = candidates[0]
    if oldest.get("runs_alone"):
        return [oldest]
    return [row for row in candidates if not row.get("runs_alone")]
