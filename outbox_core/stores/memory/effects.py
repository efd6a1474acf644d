"""A tenant's effects and run records in memory."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, require_own, task_key
from outbox_core.common.limits import CLAIM_ARRIVAL, MAX_STOPPED_WORKERS
from outbox_core.common.payload import stored_text
from outbox_core.effects import states
from outbox_core.effects.chords import without_needless_checks
from outbox_core.effects.dead_letters import REPAIRED, LetterGroup, kind_of_effect, order_of, repaired_detail
from outbox_core.effects.leases import Renewal
from outbox_core.effects.model import Claim, Enqueued, Unblocked
from outbox_core.effects.order import batchable_ids, candidate_limit, in_run_order, select_candidates
from outbox_core.effects.outcomes import DropReason, TransitionValues
from outbox_core.effects.states import LIVE, State
from outbox_core.effects.store import Settled
from outbox_core.errors import (
    ClaimLostError,
    ContentionError,
    EffectNotFoundError,
    InvalidInputError,
    UnstorableRowError,
)
from outbox_core.stores.codec.base import document_id, why_invalid
from outbox_core.stores.codec.chords import CHORDS, chord_updates
from outbox_core.stores.codec.effects import (
    EFFECTS,
    RUNS,
    decode_effect,
    effect_document,
    restored_document,
    run_document,
    run_filter,
    task_document,
)
from outbox_core.stores.codec.transitions import edge_filter, edge_update, reclaim_update
from outbox_core.stores.effects import CLAIM_ORDER, BaseEffectStore, ids_of
from outbox_core.stores.memory.audit import MemoryAuditLog
from outbox_core.stores.memory.database import inside, storable_document
from outbox_core.stores.memory.expressions import matches, select, updated
from outbox_core.stores.memory.limiters import MemoryLimiters
from outbox_core.stores.steps import INBOX_FIELDS

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.chords import ChordWrite
    from outbox_core.effects.dead_letters import DeadFilter, LetterPosition, OperatorRequest
    from outbox_core.effects.leases import Held
    from outbox_core.effects.limits import Limiter
    from outbox_core.effects.model import NewEffect, NewTask, Reservation
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.effects.states import Edge
    from outbox_core.stores.effects import AuditedChange
    from outbox_core.stores.memory.database import Document, MemoryDatabase, MemoryTransaction

_TENANTS = "tenant_slots"


class MemoryEffectStore(BaseEffectStore):
    """An `EffectStore` that evaluates the same transitions as MongoDB."""

    def __init__(
        self, database: MemoryDatabase, tenant_id: str, limits: Limits, clock: Clock, entropy: Entropy
    ) -> None:
        super().__init__(tenant_id, limits, clock, entropy)
        self._database = database

    # Creating

    def check(self, effect: NewEffect) -> None:
        self._new_document(effect, self._database.clock.now())

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        documents = [self._new_document(effect, now) for effect in effects]
        with self._database.lock:
            return frozenset(one["_id"] for one in documents if self._database.insert(EFFECTS, one) is None)

    def _new_document(self, effect: NewEffect, now: datetime) -> Document:
        require_own(self._tenant, effect.tenant_id, "an effect")
        try:
            if effect.attributes is not None:
                effect.attributes.require_storable("the set of event attributes")
            return storable_document(effect_document(effect, now))
        except (ValueError, InvalidInputError) as error:
            raise UnstorableRowError(f"an effect of event {effect.event_id} cannot be stored: {error}") from error

    def enqueue(self, tasks: Sequence[NewTask], transaction: Transaction | None = None) -> Enqueued:
        opened = inside(transaction)
        for task in tasks:
            require_own(self._tenant, task.tenant_id, "a task")
        duplicates = set()
        with self._database.lock:
            self.store_chunks(chunk for task in tasks for chunk in task.chunks)
            now = self._database.clock.now()
            self._database.expire(now)
            for task in tasks:
                if task.chord_write is not None:
                    self._write_chord(task.chord_write, now, opened)
            tasks, merged = self._merge(tasks, now, transaction)
            revocations = self._revocations(tasks)
            for task in without_needless_checks(tasks):
                old = self._own(EFFECTS, task_key(self._tenant, task.task_id), opened)
                call = task.continuing(old) if old else task
                document = storable_document(task_document(call, now, revocations, self._position(task, opened)))
                if old is None:
                    self._database.put(EFFECTS, document, opened)
                elif task.takes_over and old.get("outcome") == DropReason.REPLACED:
                    self._pass_on_flag(old, opened)
                    self._database.put(EFFECTS, self._continued(old, document, transaction), opened)
                else:
                    duplicates.add(task.task_id)
        if parts := self._parts_of_duplicates(tasks, duplicates):
            self.enqueue(parts, transaction)
        return Enqueued(now, frozenset(duplicates), merged)

    def _pass_on_flag(self, replaced: Document, opened: MemoryTransaction | None) -> None:
        """Move a replaced task's `key_changed` flag to the next effect of its key."""
        if replaced.get("key_changed"):
            query = {"tenant_id": self._tenant, "ordering_key": replaced["ordering_key"], "state": State.BLOCKED.value}
            for blocked in self._select(query)[:1]:
                self._database.put(EFFECTS, {**blocked, "key_changed": True}, opened)

    def _write_chord(self, write: ChordWrite, now: datetime, opened: MemoryTransaction | None) -> None:
        own = {"tenant_id": self._tenant, "chord_id": write.chord_id}
        for change in chord_updates(self._tenant, write, now):
            keys = [change.key] if change.key else ids_of(self._select(own, collection=CHORDS))
            for key in keys:
                stored = self._own(CHORDS, key, opened) or {"_id": key, **own, **change.on_insert}
                self._database.put(CHORDS, storable_document({**stored, **change.values}), opened)

    # Claiming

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
        lease_ends = self._clock.monotonic() + lease.total_seconds()
        window = candidate_limit(limit, crowded=crowded)
        with self._database.lock:
            now = self._database.clock.now()
            self._database.expire(now)
            due = self._select(self._due_filter(queue, suspects=suspects), CLAIM_ORDER)
            locked = self._locked(due)
            due = [document for document in due if document["_id"] not in locked]
            if reserved is not None:
                permitted = ids_of(reserved.rows) if now < reserved.at + CLAIM_ARRIVAL else []
                due = [document for document in due if document["_id"] in permitted]
            candidates = due[:window]
            crowded = crowded and len(candidates) == window
            chosen = select_candidates(batchable_ids(candidates), limit, claim_id, crowded=crowded)
            self._move(states.CLAIM, chosen, TransitionValues(claim_id=claim_id, worker=worker, duration=lease))
            effects = []
            for effect_id in chosen:
                try:
                    effects.append(decode_effect(self._database.documents(EFFECTS)[effect_id]))
                except ValueError as error:
                    self._dead_letter_malformed([effect_id], why_invalid(error), claim_id)
            dead_lettered = len(chosen) - len(effects) if chosen else self._dead_letter_never_due()
        return Claim(
            claim_id=claim_id,
            worker=worker,
            effects=in_run_order(effects),
            claimed_at=reserved.at if reserved else now,
            lease_ends=lease_ends,
            more=len(chosen) < len(candidates),
            dead_lettered=dead_lettered,
        )

    def renew_claims(self, held: Collection[Held], lease: timedelta) -> Renewal:
        values = TransitionValues(duration=lease)
        with self._database.lock:
            unlocked = [one for one in held if not self._database.is_locked(EFFECTS, one.effect_id)]
            renewed = [one for one in unlocked if self._move(states.RENEW, [one.effect_id], values, one.claim_id)]
            return Renewal(frozenset(renewed), self._lost(held))

    def reclaim(self, *, except_worker: str = "", only: Collection[str] | None = None) -> int:
        with self._database.lock:
            expired = self._expired(except_worker, only)
            values = TransitionValues(stopped_workers=self._stopped_workers())
            update = reclaim_update(values, self._spared(expired, values.stopped_workers))
            unlocked = [key for key in ids_of(expired) if not self._database.is_locked(EFFECTS, key)]
            return sum(self._update(edge_filter(states.RECLAIM, self._tenant, [key]), update) for key in unlocked)

    def mark_shutdown(self, worker: str) -> None:
        with self._database.lock:
            tenant = self._database.get(_TENANTS, self._tenant) or {"_id": self._tenant, "tenant_id": self._tenant}
            workers = [*self._stopped_workers(), worker]
            self._database.put(_TENANTS, {**tenant, "stopped_workers": workers[-MAX_STOPPED_WORKERS:]})

    def _stopped_workers(self) -> tuple[str, ...]:
        tenant = self._database.get(_TENANTS, self._tenant) or {}
        return tuple(tenant.get("stopped_workers", ()))

    # Settling

    def settle_claims(self, claims: Sequence[tuple[Claim, Mapping[str, Settlement]]]) -> Settled:
        owned = set()
        fenced_out = set()
        with self._database.lock:
            for claim, settlements in claims:
                for effect_id, settlement in settlements.items():
                    self._record_run(claim, effect_id, settlement, None)
                for effect_id, settlement in settlements.items():
                    moved = self._move(settlement.edge, [effect_id], settlement.transition_values(), claim.claim_id)
                    if moved or self._state_under(claim, effect_id) == settlement.edge.target:
                        owned.add(effect_id)
                    else:
                        fenced_out.add(effect_id)
        return Settled(frozenset(owned), frozenset(fenced_out))

    def _state_under(self, claim: Claim, effect_id: str) -> str | None:
        """Return the effect's state if it has this claim's id."""
        effect = self._own(EFFECTS, effect_id) or {}
        return effect.get("state") if effect.get("claim_id") == claim.claim_id else None

    def mark_consumed(self, transaction: Transaction, claim: Claim, effect_id: str) -> None:
        self._transition_in(transaction, states.MARK_CONSUMED, claim, effect_id, TransitionValues())

    def settle_in(self, transaction: Transaction, claim: Claim, effect_id: str, settlement: Settlement) -> bool:
        with self._database.lock:
            self._record_run(claim, effect_id, settlement, inside(transaction))
            self._transition_in(transaction, settlement.edge, claim, effect_id, settlement.transition_values())
            return bool((self._own(EFFECTS, effect_id, inside(transaction)) or {}).get("revoked"))

    def _transition_in(
        self, transaction: Transaction, edge: Edge, claim: Claim, effect_id: str, values: TransitionValues
    ) -> None:
        if not self._move(edge, [effect_id], values, claim.claim_id, inside(transaction)):
            raise ClaimLostError(f"effect {effect_id} is not held by claim {claim.claim_id} any more")

    def _record_run(
        self, claim: Claim, effect_id: str, settlement: Settlement, opened: MemoryTransaction | None
    ) -> None:
        """Write a run record, unless a newer claim has written one."""
        if settlement.run is None:
            return
        effect = next((effect for effect in claim.effects if effect.effect_id == effect_id), None)
        if effect is None:
            return
        earlier = self._database.get(RUNS, effect_id, opened) or {}
        if earlier and not matches(earlier, run_filter(self._tenant, effect, claim), self._database.clock.now()):
            return
        document = earlier | run_document(self._tenant, effect, claim, settlement.run)
        self._database.put(RUNS, storable_document(document), opened)

    # Ordering keys

    def unblock(self, effect_ids: Collection[str] = ()) -> Unblocked:
        queues = set()
        with self._database.lock:
            flagged = self._select({"tenant_id": self._tenant, "key_changed": True})
            changed = [effect for effect in flagged if not effect_ids or effect["_id"] in effect_ids]
            for effect in changed:
                self._database.put(EFFECTS, {name: effect[name] for name in effect if name != "key_changed"})
            for key in {effect["ordering_key"] for effect in changed}:
                query = {"tenant_id": self._tenant, "ordering_key": key, "state": State.BLOCKED.value}
                blocked = self._select(query, [("position", 1), ("_id", 1)])
                if blocked and not self.key_holder(key):
                    self._move(states.UNBLOCK, ids_of(blocked[:1]), TransitionValues())
                    queues.add(blocked[0].get("queue") or "")
        return Unblocked(frozenset(queues), more=False)

    def key_holder(self, key: str) -> Mapping[str, Any] | None:
        holders = self._find(EFFECTS, {"tenant_id": self._tenant, "ordering_key": key, "key_held": True}, ["state"])
        return holders[0] if holders else None

    def _position(self, task: NewTask, opened: MemoryTransaction | None) -> int:
        if task.key is None:
            return 0
        key = join_key(self._tenant, task.key.name)
        last: int = (self._database.get("ordering_keys", key, opened) or {"last": 0})["last"]
        self._database.put("ordering_keys", {"_id": key, "tenant_id": self._tenant, "last": last + 1}, opened)
        return last

    # Operators

    def get(self, effect_id: str) -> Mapping[str, Any]:
        with self._database.lock:
            effect = self._own(EFFECTS, effect_id)
            run = self._own(RUNS, effect_id)
        if effect is None:
            raise EffectNotFoundError(f"effect {effect_id} of {self._tenant} does not exist")
        return deepcopy({**effect, "run": run})

    def next_due(self) -> datetime | None:
        due_times = map(due_time, self._select({"tenant_id": self._tenant}))
        return min(filter(None, due_times), default=None)

    def counts(self) -> Mapping[str, int]:
        effects = self._select({"tenant_id": self._tenant, "state": {"$in": list(State)}})
        return Counter(
            f"{effect['state']}:{effect.get('outcome')}" if effect["state"] == State.DONE else str(effect["state"])
            for effect in effects
        )

    def dead(
        self, filters: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        found = sorted(self._dead(filters), key=lambda effect: order_of(effect["updated_at"], effect["_id"]))
        if after is not None:
            position = order_of(after.parked_at, after.key)
            found = [effect for effect in found if order_of(effect["updated_at"], effect["_id"]) > position]
        return deepcopy(found[:limit])

    def dead_counts(self, filters: DeadFilter) -> Mapping[LetterGroup, int]:
        return Counter(
            LetterGroup(
                kind=kind_of_effect(effect),
                name=stored_text(effect, "bot_id"),
                error_class=stored_text(effect, "error_class"),
            )
            for effect in self._dead(filters)
        )

    def _dead(self, filters: DeadFilter) -> Sequence[Document]:
        query = self._dead_filter(filters)
        if query is None:
            return []
        found = self._select({**query, "updated_at": {"$type": "date"}})
        return [effect for effect in found if filters.covers(effect["updated_at"])]

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, request: OperatorRequest
    ) -> frozenset[str]:
        opened = inside(transaction)
        restored = set()
        with self._database.lock:
            for effect in effects:
                self.check(effect)
                if self._is_audited(REPAIRED, effect.effect_id, request, opened):
                    restored.add(effect.effect_id)
                if self._database.get(EFFECTS, effect.effect_id, opened) is not None:
                    continue
                if self._database.insert(EFFECTS, storable_document(restored_document(effect, now, request)), opened):
                    raise ContentionError("an effect was created concurrently")
                if effect.effect_id not in restored:
                    self._audit(REPAIRED, effect.effect_id, request, repaired_detail(effect, request), opened)
                restored.add(effect.effect_id)
        return frozenset(restored)

    def _audited(self, transaction: Transaction, effect_ids: Iterable[Any], change: AuditedChange) -> frozenset[str]:
        opened = inside(transaction)
        settled = set()
        with self._database.lock:
            for key in effect_ids:
                effect_id = document_id({"_id": key})
                if self._is_audited(change.code, effect_id, change.request, opened):
                    settled.add(effect_id)
                    continue
                effect = self._own(EFFECTS, key, opened)
                if effect is None or not matches(effect, change.only, self._database.clock.now()):
                    continue
                if self._move(change.edge, [key], change.transition_values(), opened=opened):
                    self._audit(change.code, effect_id, change.request, change.detail(effect), opened)
                    settled.add(effect_id)
        return frozenset(settled)

    def _is_audited(
        self, code: str, effect_id: str, request: OperatorRequest, opened: MemoryTransaction | None
    ) -> bool:
        key = join_key(self._tenant, code, effect_id, request.operation)
        return self._database.get("run_audit", key, opened) is not None

    def _audit(
        self,
        code: str,
        effect_id: str,
        request: OperatorRequest,
        detail: Mapping[str, str | int],
        opened: MemoryTransaction | None,
    ) -> None:
        audit = MemoryAuditLog(self._database, self._tenant)
        audit.write(code, effect_id, join_key(effect_id, request.operation), request.by, request.why, detail, opened)

    # Access to the database

    def _own(self, collection: str, key: str, opened: MemoryTransaction | None = None) -> Document | None:
        document = self._database.get(collection, key, opened)
        return document if document is not None and document.get("tenant_id") == self._tenant else None

    def _select(
        self, query: Mapping[str, Any], sort: Sequence[tuple[str, int]] = (), collection: str = EFFECTS
    ) -> Sequence[Document]:
        """Return the stored documents themselves, which must not be changed."""
        with self._database.lock:
            return select(self._database.documents(collection), query, self._database.clock.now(), sort)

    def _find(
        self,
        collection: str,
        query: Mapping[str, Any],
        fields: Sequence[str] | None = None,
        *,
        sort: Sequence[tuple[str, int]] = (),
        skip: int = 0,
        limit: int = 0,
        **_mongo_options: object,
    ) -> Sequence[Document]:
        found = self._select(query, sort, collection)[skip:]
        if limit:
            found = found[:limit]
        if fields is not None:
            found = [{name: document[name] for name in ("_id", *fields) if name in document} for document in found]
        return deepcopy(found)

    def _move(
        self,
        edge: Edge,
        effect_ids: Iterable[Any],
        values: TransitionValues,
        claim_id: str = "",
        opened: MemoryTransaction | None = None,
    ) -> int:
        update = edge_update(edge, values)
        moved = 0
        with self._database.lock:
            now = self._database.clock.now()
            for effect_id in effect_ids:
                effect = self._database.get(EFFECTS, effect_id, opened)
                if effect is not None and matches(effect, edge_filter(edge, self._tenant, [effect_id], claim_id), now):
                    self._database.put(EFFECTS, updated(effect, update, now), opened)
                    moved += 1
        return moved

    def _read(
        self, query: Mapping[str, Any], fields: Sequence[str], transaction: Transaction | None = None
    ) -> Sequence[Mapping[str, Any]]:
        if transaction is None:
            return self._find(EFFECTS, query, fields)
        with self._database.lock:
            found = [self._own(EFFECTS, key, inside(transaction)) for key in query["_id"]["$in"]]
            return deepcopy([one for one in found if one and matches(one, query, self._database.clock.now())])

    def _update(
        self,
        query: Mapping[str, Any],
        update: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        transaction: Transaction | None = None,
    ) -> bool:
        opened = inside(transaction)
        with self._database.lock:
            now = self._database.clock.now()
            effect = self._own(EFFECTS, query["_id"]["$in"][0], opened)
            if effect is None or not matches(effect, query, now):
                return False
            self._database.put(EFFECTS, storable_document(updated(effect, update, now)), opened)
        return True

    def _update_all(
        self, query: Mapping[str, Any], update: Sequence[Mapping[str, Any]], transaction: Transaction | None = None
    ) -> None:
        with self._database.lock:
            for key in query["_id"]["$in"]:
                self._update({**query, "_id": {"$in": [key]}}, update, transaction)

    def _read_inbox(
        self, query: Mapping[str, Any], signal_id: str, transaction: Transaction | None
    ) -> Mapping[str, Any] | None:
        for task in self._read(query, [*INBOX_FIELDS, "signals"], transaction):
            signals = task.get("signals", {}).values()
            return {
                **task,
                "signal_count": len(signals),
                "signal_bytes": sum(len(signal["value"].encode()) for signal in signals),
                "has_signal": any(signal["signal_id"] == signal_id for signal in signals),
            }
        return None

    def _find_in(
        self, transaction: Transaction | None, collection: str, query: Mapping[str, Any], *_mongo_options: object
    ) -> Sequence[Document]:
        documents = (inside(transaction) or self._database).documents(collection)
        return select(documents, query, self._database.clock.now())

    def _set_in(self, transaction: Transaction | None, collection: str, changes: Sequence[Mapping[str, Any]]) -> None:
        opened = inside(transaction)
        for fields in changes:
            stored = self._database.get(collection, fields["_id"], opened) or {}
            self._database.put(collection, storable_document({**stored, **fields}), opened)

    def _now(self) -> datetime:
        return self._database.clock.now()

    def _locked(self, effects: Iterable[Mapping[str, Any]]) -> Sequence[Any]:
        ids = [effect["_id"] for effect in effects if effect.get("unique_key")]
        return [effect_id for effect_id in ids if self._database.is_locked(EFFECTS, effect_id)]

    def _read_limiter(self, key: str) -> Limiter:
        return MemoryLimiters(self._database).read(key)


def due_time(effect: Document) -> datetime | None:
    """Return a live effect's due time, or None if it is settled or the time is invalid."""
    due = effect.get("not_before")
    return due if effect.get("state") in LIVE and isinstance(due, datetime) else None
