"""The part of the effect store that MongoDB and the in-memory store share, written as MongoDB filters."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import dead_event_key, join_key, task_key
from outbox_core.common.payload import stored_count, stored_text
from outbox_core.effects import states
from outbox_core.effects.chords import END, ChordHead, ChordState, failed_parts, stored_members
from outbox_core.effects.dead_letters import (
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    AUDIT_TERMINATED,
    LetterKind,
    settled_detail,
)
from outbox_core.effects.ending import stored_ids
from outbox_core.effects.leases import Held
from outbox_core.effects.model import DEAD_EVENT, MALFORMED_ROW, SUSPECT_ATTEMPTS, TASK, id_taken
from outbox_core.effects.order import EffectPosition, in_ms, parse_position, position_text
from outbox_core.effects.outcomes import CANCELLED, DISCARDED, REMATCHED, TransitionValues, bounded
from outbox_core.effects.states import LIVE, State
from outbox_core.effects.store import MAX_SCANNED, EffectPage
from outbox_core.errors import AccessDeniedError
from outbox_core.store import FINISHED_AT
from outbox_core.stores.codec.base import prefix_range
from outbox_core.stores.codec.chords import CHORDS, chord_key, decode_chord
from outbox_core.stores.codec.effects import EFFECTS, RUNS, decode_created
from outbox_core.stores.codec.leases import ENDS, decode_ends
from outbox_core.stores.codec.steps import CONTINUED
from outbox_core.stores.codec.transitions import DUE, FIRST_DATE, LAST_DATE, MALFORMED, NOW, revoke_update
from outbox_core.stores.codec.workers import WORKERS
from outbox_core.stores.unique import UniqueWrites

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.chords import Chord
    from outbox_core.effects.dead_letters import DeadFilter, OperatorRequest
    from outbox_core.effects.limits import Limiter
    from outbox_core.effects.model import Claim, NewTask
    from outbox_core.effects.states import Edge
    from outbox_core.effects.store import CreatedEffect

BY_ID = [("_id", 1)]
"""Hint for all writes by id. Without it, the planner picks the `live` index and scans every live effect."""

CLAIM_ORDER = [("rank", 1), ("not_before", 1)]
LIVE_STATES = [state.value for state in LIVE]
STATE_INDEX = {
    **dict.fromkeys(LIVE, "live"),
    State.PAUSED: "paused",
    State.BLOCKED: "blocked",
    State.DONE: "done",
    State.FAILED: "dead",
}

_OLDEST_DUE = [("not_before", 1)]
_INDEXED_BY_SUBSCRIPTION = (State.PAUSED, State.FAILED)
_IDENTITY_FIELDS = ["seq", "event_id", "kind", "sub_id"]
_NO_EVENT = {"kind": {"$ne": DEAD_EVENT}}
_EVENT = {"kind": DEAD_EVENT}

_EVENT_BATCH = 100
_AUDIT_BATCH = 5_000
_BATCH = {EFFECTS: 1_000, RUNS: 200}
"""Documents per command. A run record may hold a result of 64 KiB."""


@dataclass(frozen=True, slots=True)
class AuditedChange:
    """A transition that an operator requested. It applies to the effects that also match `only`."""

    edge: Edge
    code: str
    request: OperatorRequest
    outcome: str = ""
    only: Mapping[str, Any] = field(default_factory=dict)
    extra_detail: Mapping[str, str | int] = field(default_factory=dict)

    def transition_values(self) -> TransitionValues:
        """Return the values to write to each effect."""
        request = self.request
        return TransitionValues(
            outcome=self.outcome,
            by=request.by,
            why=request.why,
            operation=request.operation,
            from_start=request.from_start,
        )

    def detail(self, effect: Mapping[str, Any]) -> dict[str, str | int]:
        """Return the detail of an effect's audit record."""
        restart = {"from_start": 1} if self.request.from_start else {}
        return {**settled_detail(effect), **self.extra_detail, **restart, "operation": self.request.operation}


class BaseEffectStore(UniqueWrites):
    """The methods of `EffectStore` that need only a read by filter and a transition by id."""

    def __init__(
        self, tenant_id: str, limits: Limits, clock: Clock, entropy: Entropy, others: Sequence[str] = ()
    ) -> None:
        """The methods of `EffectWriter` also cover the tenants in `others`."""
        self._tenant = tenant_id
        self._others = others
        self._tenants: str | dict[str, Any] = {"$in": [tenant_id, *others]} if others else tenant_id
        self._limits = limits
        self._clock = clock
        self._entropy = entropy

    @abstractmethod
    def _move(self, edge: Edge, effect_ids: Iterable[Any], values: TransitionValues, claim_id: str = "") -> int:
        """Apply a transition to those of the effects that can take it, and return their number."""

    @abstractmethod
    def _audited(self, transaction: Transaction, effect_ids: Iterable[Any], change: AuditedChange) -> frozenset[str]:
        """Apply and audit a change. Return the ids that its operation has changed, now or in an earlier attempt."""

    @abstractmethod
    def _read_limiter(self, key: str) -> Limiter: ...

    # Claims

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        return self._move(states.RENEW, effect_ids, TransitionValues(duration=lease), claim.claim_id)

    def release(self, claim: Claim, effect_ids: Iterable[str]) -> int:
        return self._move(states.RELEASE, effect_ids, TransitionValues(), claim.claim_id)

    def finished_runs(self, effect_ids: Iterable[str]) -> frozenset[str]:
        ids = list(effect_ids)
        query = {"_id": {"$in": ids}, "tenant_id": self._tenant, "finished_at": {"$type": "date"}, "error": None}
        return frozenset(run["_id"] for run in self._find(RUNS, query, ["_id"], hint=BY_ID, batch_size=len(ids) + 1))

    def limiter(self, bot_id: str) -> Limiter | None:
        found = map(self._read_limiter, (bot_id, join_key(self._tenant, bot_id)))
        return max((one for one in found if one.limits), key=lambda one: one.granted_at, default=None)

    def next_in_queue(self, queue: str, limit: int) -> Sequence[str]:
        query = self._due_filter(queue, suspects=True)
        found = self._find(EFFECTS, query, ["_id"], hint="queued", sort=CLAIM_ORDER, limit=limit, batch_size=limit + 1)
        return ids_of(found)

    def _due_filter(self, queue: str, *, suspects: bool) -> dict[str, Any]:
        query = {"queue": queue or None, "tenant_id": self._tenants, "state": State.PENDING.value, **DUE}
        if not suspects:
            return {**query, "$nor": [{"runs_alone": True, "attempts": {"$gte": SUSPECT_ATTEMPTS}}]}
        return query

    def _expired(self, except_worker: str, only: Collection[str] | None) -> Sequence[Mapping[str, Any]]:
        """Return the effects that `reclaim` takes."""
        query = {"tenant_id": self._tenants, "state": State.CLAIMED.value, "claimed_by": {"$ne": except_worker}, **DUE}
        find = partial(self._find, EFFECTS, fields=["claimed_by", "queue", "ordering_key", "spared"], lenient=True)
        if only is not None:
            return find({"_id": {"$in": list(only)}, **query}, hint=BY_ID, batch_size=len(only) + 1)
        limit = self._limits.claim_batch
        return find(query, hint="live", sort=_OLDEST_DUE, limit=limit, batch_size=limit + 1)

    def _spared(self, expired: Sequence[Mapping[str, Any]], stopped_workers: Collection[str]) -> Sequence[Any]:
        """Return the ids of the effects whose workers end their runs; see `LeaseStore.record_ends`."""
        workers = list({stored_text(effect, "claimed_by") for effect in expired}.difference(stopped_workers))
        try:
            ends = decode_ends(self._find(WORKERS, {"_id": {"$in": workers}}, [ENDS], hint=BY_ID, lenient=True))
        except AccessDeniedError:  # A role of an earlier release lacks this collection.
            return []
        return [
            effect["_id"]
            for effect in expired
            if (runs := ends.get(stored_text(effect, "claimed_by")))
            and runs.covers(stored_text(effect, "queue"), stored_text(effect, "ordering_key"))
            and stored_count(effect, "spared") < self._limits.max_effect_attempts
        ]

    def _lost(self, held: Collection[Held]) -> frozenset[Held]:
        """Return the effects that their claims no longer hold."""
        ids = [one.effect_id for one in held]
        query = {"_id": {"$in": ids}, "tenant_id": self._tenants, "state": State.CLAIMED.value}
        # A new primary's majority snapshot may be older than a claim.
        found = self._find(EFFECTS, query, ["claim_id"], hint=BY_ID, batch_size=len(ids) + 1, latest=True)
        return frozenset(held) - {Held(effect["_id"], stored_text(effect, "claim_id")) for effect in found}

    def _dead_letter_never_due(self) -> int:
        """Dead-letter live effects whose due time is out of range or not a date."""
        query = {"tenant_id": self._tenants, "state": {"$in": LIVE_STATES}, **MALFORMED}
        found = self._find(EFFECTS, query, ["_id"], hint="live", limit=self._limits.claim_batch)
        return self._dead_letter_malformed(ids_of(found), "not_before: not a date in the supported range")

    def _dead_letter_malformed(self, effect_ids: Sequence[Any], reason: str, claim_id: str = "") -> int:
        values = TransitionValues(error=bounded(f"malformed: {reason}"), error_class=MALFORMED_ROW)
        return self._move(states.DEAD_LETTER_MALFORMED, effect_ids, values, claim_id)

    # Pauses

    def pause_due(self, sub_ids: Collection[str], limit: int) -> int:
        query = {"tenant_id": self._tenant, "state": State.PENDING.value, **DUE}
        fields = ["sub_id", "unique_key"]
        due = self._find(EFFECTS, query, fields, hint="live", sort=_OLDEST_DUE, limit=limit, batch_size=limit + 1)
        held = [one for one in due if isinstance(one.get("sub_id"), str) and one["sub_id"] in sub_ids]
        locked = self._locked(held)
        ids = [one["_id"] for one in held if one["_id"] not in locked]
        return self._move(states.PAUSE_DUE, ids, TransitionValues())

    def resume(self, sub_id: str, limit: int, but: Collection[str] = ()) -> int:
        query: dict[str, Any] = {"tenant_id": self._tenant, "sub_id": sub_id, "state": State.PAUSED.value}
        if but:
            query["bot_id"] = {"$nin": list(but)}
        while True:
            paused = self._find(
                EFFECTS, query, ["_id"], hint="paused", sort=_OLDEST_DUE, limit=limit, batch_size=limit + 1
            )
            resumed = self._move(states.RESUME, ids_of(paused), TransitionValues())
            # If another process resumed this batch, more paused effects may remain.
            if resumed or not paused:
                return resumed

    # Operators' changes

    def replay(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        only = {**_NO_EVENT, **_dead_lettered_by(upto)}
        return self._audited(transaction, effect_ids, AuditedChange(states.REPLAY, AUDIT_REPLAYED, request, only=only))

    def discard(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        change = AuditedChange(states.DISCARD, AUDIT_DISCARDED, request, DISCARDED, only=_dead_lettered_by(upto))
        return self._audited(transaction, effect_ids, change)

    def rematched(self, transaction: Transaction, effect_id: str, request: OperatorRequest, created: int) -> bool:
        detail = {"rows": created}
        change = AuditedChange(states.REMATCH, AUDIT_REMATCHED, request, REMATCHED, only=_EVENT, extra_detail=detail)
        return effect_id in self._audited(transaction, [effect_id], change)

    def cancel(self, transaction: Transaction, effect_id: str, request: OperatorRequest) -> bool:
        return bool(self.cancel_many(transaction, [effect_id], request))

    def cancel_many(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        return self._audited(transaction, effect_ids, AuditedChange(states.CANCEL, AUDIT_CANCELLED, request, CANCELLED))

    def cancel_replaced(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        change = AuditedChange(states.CANCEL_REPLACED, AUDIT_CANCELLED, request, CANCELLED, only=CONTINUED)
        return self._audited(transaction, effect_ids, change)

    def run_now(self, transaction: Transaction, effect_id: str, request: OperatorRequest) -> bool:
        return bool(self.run_many_now(transaction, [effect_id], request))

    def run_many_now(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        change = AuditedChange(states.RUN_NOW, AUDIT_MADE_DUE, request, only={"$expr": {"$gt": ["$not_before", NOW]}})
        return self._audited(transaction, effect_ids, change)

    def terminate(self, transaction: Transaction, effect_id: str, request: OperatorRequest) -> bool:
        only = {"kind": TASK, "$expr": {"$not": [{"$eq": ["$terminated_claim", "$claim_id"]}]}}
        query = {"_id": {"$in": [effect_id]}, "tenant_id": self._tenant, "state": State.CLAIMED.value, **only}
        change = AuditedChange(states.TERMINATE, AUDIT_TERMINATED, request, only=only)
        changed = bool(self._audited(transaction, [effect_id], change))
        for task in self._read(query, ["queue"], transaction) if changed else ():
            self._update(query, revoke_update(stored_text(task, "queue"), terminate=True), transaction)
        return changed

    def _dead_filter(self, filters: DeadFilter) -> dict[str, Any] | None:
        """Build the filter for dead letters, without its time range. Return None if no effect can match."""
        effects = filters.asks_for(LetterKind.EFFECT)
        events = filters.asks_for(LetterKind.EVENT)
        if not effects and not events:
            return None
        query: dict[str, Any] = {"tenant_id": self._tenant, "state": State.FAILED.value}
        if not events:
            query |= _NO_EVENT
        if not effects:
            query |= _EVENT
        terms = {"bot_id": filters.bot_id, "sub_id": filters.sub_id, "error_class": filters.error_class}
        return query | {name: value for name, value in terms.items() if value}

    # Chords

    def chord_state(self, chord_id: str) -> ChordState:
        # A new primary's majority snapshot may lack the last part, and no later check would then end the chord.
        find = partial(self._find, CHORDS, limit=1, latest=True)
        own = {"tenant_id": self._tenant, "chord_id": chord_id}
        if find({**own, "waiting": True}, ["_id"], hint="waiting"):
            return ChordState.WAITING
        key = {"_id": {"$in": [chord_key(self._tenant, chord_id)]}}
        found = find({**key, **own}, ["succeeded", "failed", "round", "ended_round"], hint=BY_ID)
        ended = found[0] if found and found[0].get("round") == found[0].get("ended_round") else {}
        if not found or ended.get("succeeded"):
            return ChordState.ENDED
        if not find({**own, "member": True, "succeeded": {"$ne": True}}, ["_id"], hint="by_chord"):
            return ChordState.SUCCEEDED
        return ChordState.ENDED if ended.get("failed") else ChordState.FAILED

    def chord_head(self, chord_id: str) -> ChordHead | None:
        query = {"_id": {"$in": [chord_key(self._tenant, chord_id)]}, "tenant_id": self._tenant, "chord_id": chord_id}
        fields = ["succeeded", "failed", "round", "outer", "related"]
        for own in self._find(CHORDS, query, fields, hint=BY_ID, latest=True):
            return ChordHead(
                round=stored_text(own, "round"),
                succeeded=bool(own.get("succeeded")),
                failed=bool(own.get("failed")),
                outer=stored_members(own.get("outer")),
                later=tuple(stored_ids(own.get("related"))),
            )
        return None

    def _parts_of_duplicates(self, tasks: Sequence[NewTask], duplicates: Container[str]) -> list[NewTask]:
        """Return the calls that fail what waits for discarded calls.

        That is each chord to which the stored call does not report and the rest of a follow-on's canvas.
        """
        discarded = [task for task in tasks if task.task_id in duplicates and task.bot_id != END]
        discarded = [task for task in discarded if task.members or task.follows]
        keys = [task_key(task.tenant_id, task.task_id) for task in discarded]
        if not keys:
            return []
        query = {"_id": {"$in": keys}, "tenant_id": self._tenants}
        found = self._find(EFFECTS, query, ["members", "state", "last_error"], hint=BY_ID, latest=True)
        by_id = {stored["_id"]: stored for stored in found}
        parts = []
        for key, task in zip(keys, discarded, strict=True):
            stored = by_id.get(key)
            if stored is None:
                continue
            members = [member for member in task.members if member not in stored_members(stored.get("members"))]
            reason = id_taken(task.task_id)
            parts += failed_parts(self._entropy, task.tenant_id, task.queue, members, reason)
            if task.follows and stored.get("state") == State.FAILED:
                parts.append(task.failing_canvas(self._entropy.token(), stored_text(stored, "last_error")))
            elif task.follows and not task.revoked and (members or not task.members):
                parts.append(task.failing_canvas(self._entropy.token(), reason))
        return parts

    def chord(self, chord_id: str) -> Chord | None:
        query = {"tenant_id": self._tenant, "chord_id": chord_id}
        return decode_chord(chord_id, self._find(CHORDS, query, hint="by_chord", batch_size=_AUDIT_BATCH))

    # Reads by id

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        terms = {name: value for name, value in (("state", state), ("sub_id", sub_id)) if value is not None}
        return self._find(EFFECTS, self._all_after(after) | terms, hint=BY_ID, sort=BY_ID, limit=limit)

    def walk(self, after: str, limit: int) -> Sequence[CreatedEffect]:
        query = self._all_after(after)
        found = self._find(
            EFFECTS, query, _IDENTITY_FIELDS, hint=BY_ID, sort=BY_ID, limit=limit, batch_size=limit, lenient=True
        )
        return [self._decode_created(document) for document in found]

    def made(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[CreatedEffect]:
        clauses = [self._event_range(event_id) for event_id in event_ids]
        dead = [dead_event_key(self._tenant, stored_id) for stored_id in document_ids]
        if dead:
            clauses.append({"_id": {"$in": dead}})
        if not clauses:
            return []
        query = {"$or": clauses, "tenant_id": self._tenant}
        fields = [*_IDENTITY_FIELDS, "attributes"]
        found = self._find(EFFECTS, query, fields, hint=BY_ID, batch_size=_AUDIT_BATCH, lenient=True)
        return [self._decode_created(document) for document in found]

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        return self._by_ids(EFFECTS, effect_ids)

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        return self._by_ids(RUNS, effect_ids)

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        events = list(event_ids)
        documents = {*document_ids, *(join_key(self._tenant, event_id) for event_id in events)}
        dead = [dead_event_key(self._tenant, document) for document in documents]
        found = self._by_ids(EFFECTS, dead) | self._by_events(EFFECTS, events)
        return [found[key] for key in sorted(found)]

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        return self._by_events(RUNS, event_ids)

    def _decode_created(self, document: dict[str, Any]) -> CreatedEffect:
        return decode_created(document)

    def _all_after(self, after: str) -> dict[str, Any]:
        """Return a filter on the tenant's `_id` range. No other index contains all of its effects."""
        bounds = prefix_range(join_key(self._tenant, ""))["_id"]
        return {"_id": {**bounds, "$gt": max(after, bounds["$gt"])}, "tenant_id": self._tenant}

    def _event_range(self, event_id: str) -> dict[str, Any]:
        return prefix_range(join_key(self._tenant, event_id, ""))

    def _by_ids(self, collection: str, effect_ids: Iterable[str]) -> dict[str, Mapping[str, Any]]:
        found: list[Mapping[str, Any]] = []
        for ids in _chunks(effect_ids, _BATCH[collection]):
            query = {"_id": {"$in": ids}, "tenant_id": self._tenant}
            found += self._find(collection, query, hint=BY_ID, batch_size=len(ids) + 1)
        return {document["_id"]: document for document in found}

    def _by_events(self, collection: str, event_ids: Iterable[str]) -> dict[str, Mapping[str, Any]]:
        found: list[Mapping[str, Any]] = []
        for ids in _chunks(event_ids, _EVENT_BATCH):
            query = {"$or": [self._event_range(event_id) for event_id in ids], "tenant_id": self._tenant}
            found += self._find(collection, query, hint=BY_ID, batch_size=_BATCH[collection])
        return {document["_id"]: document for document in found}

    # Pages by state

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> EffectPage:
        wanted = State(state)
        cursor = parse_position(after, wanted.value, sub_id)
        filtered = sub_id is not None and wanted not in _INDEXED_BY_SUBSCRIPTION
        scan_limit = max(limit, MAX_SCANNED) if filtered else limit
        found = self._scan(wanted, None if filtered else sub_id, cursor, scan_limit + 1)
        scanned = found[:scan_limit]
        effects = []
        for position, effect in enumerate(scanned, 1):
            if not filtered or effect.get("sub_id") == sub_id:
                effects.append(effect)
            if len(effects) == limit:
                scanned = scanned[:position]
                break
        more = 0 < len(scanned) < len(found)
        return EffectPage(effects, _next_after(wanted, scanned, cursor) if more else "", len(scanned))

    def _scan(
        self, state: State, sub_id: str | None, cursor: EffectPosition | None, limit: int
    ) -> Sequence[dict[str, Any]]:
        """Return up to `limit` effects in a state, starting at a pagination cursor."""
        if state is not State.PAUSED:
            return self._read_in_order(state, sub_id, cursor, limit)
        # Paused effects sort by subscription: finish the previous page's subscription, then read the later ones.
        first = sub_id if cursor is None else cursor.sub_id
        if first is None:
            return self._read_in_order(state, {"$gte": ""}, None, limit)
        found = self._read_in_order(state, first, cursor, limit)
        if sub_id is None and len(found) < limit:
            return [*found, *self._read_in_order(state, {"$gt": first}, None, limit - len(found))]
        return found

    def _read_in_order(
        self, state: State, sub_id: str | Mapping[str, str] | None, cursor: EffectPosition | None, limit: int
    ) -> Sequence[dict[str, Any]]:
        newest_first = state in FINISHED_AT
        time = FINISHED_AT.get(state, "not_before")
        times = {"$gte": FIRST_DATE, "$lte": LAST_DATE}
        skip = 0
        if cursor is not None:
            times["$lte" if newest_first else "$gte"] = cursor.at
            skip = cursor.skip
        query: dict[str, Any] = {"tenant_id": self._tenant, "state": state.value}
        if sub_id is not None:
            query["sub_id"] = sub_id
        query[time] = times
        sort = [(time, -1 if newest_first else 1)]
        if state is State.PAUSED:
            sort.insert(0, ("sub_id", 1))
        return self._find(EFFECTS, query, hint=STATE_INDEX[state], sort=sort, skip=skip, limit=limit, batch_size=limit)


def ids_of(documents: Iterable[Mapping[str, Any]]) -> list[Any]:
    """Return the stored ids, which are not strings in damaged documents."""
    return [document["_id"] for document in documents]


def _next_after(state: State, scanned: Sequence[Mapping[str, Any]], cursor: EffectPosition | None) -> str:
    """Return the cursor after the last scanned effect, including how many effects with its timestamp to skip."""
    time = FINISHED_AT.get(state, "not_before")
    last = scanned[-1]
    sub_id = last["sub_id"] if state is State.PAUSED else ""
    skip = sum(effect[time] == last[time] and (not sub_id or effect["sub_id"] == sub_id) for effect in scanned)
    time_ms = in_ms(last[time])
    if cursor is not None and (cursor.number, cursor.sub_id) == (time_ms, sub_id):
        skip += cursor.skip
    return position_text(EffectPosition(state.value, time_ms, skip, sub_id))


def _dead_lettered_by(upto: datetime | None) -> dict[str, Any]:
    """Return a filter for effects dead-lettered by `upto`. Malformed timestamps also match."""
    return {} if upto is None else {"updated_at": {"$not": {"$gt": upto}}}


def _chunks(ids: Iterable[str], size: int) -> Iterator[list[str]]:
    items = list(ids)
    for start in range(0, len(items), size):
        yield items[start : start + size]
