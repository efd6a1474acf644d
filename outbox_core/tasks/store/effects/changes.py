"""Operators' audited changes of effects."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, require_own
from outbox_core.common.payload import stored_text
from outbox_core.common.transactions import after_commit
from outbox_core.engine.model import states
from outbox_core.engine.model.dead_letters import (
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    AUDIT_TERMINATED,
    AUDIT_WAIT_ENDED,
    MAX_DETAIL_CHARS,
    REPAIRED,
    repaired_detail,
)
from outbox_core.engine.model.deadlines import OVERDUE
from outbox_core.engine.model.effect import (
    DEAD_EVENT,
    LAUNCH,
    TASK,
)
from outbox_core.engine.model.matches import call_id_of
from outbox_core.engine.model.outcomes import CANCELLED, DISCARDED, REMATCHED, TransitionValues
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.decoding import (
    document_id,
)
from outbox_core.engine.mongo.documents import ids_of, raw, readable
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.audit import audit_document, audited, write_audits
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS, effect_document
from outbox_core.engine.store.relatives import stop_marks
from outbox_core.engine.store.transitions_codec import NOW, despite_update, edge_filter, edge_update, revoke_update
from outbox_core.engine.telemetry.endings import CANCELLED_FIELDS, count_cancelled
from outbox_core.engine.workflows.paths import step_label
from outbox_core.engine.workflows.steps import FailedSteps
from outbox_core.engine.workflows.store.paths_codec import ACCEPTANCE
from outbox_core.engine.workflows.store.steps_codec import CONTINUED
from outbox_core.errors import ContentionError
from outbox_core.tasks.store.scan_codec import FAILED_BY_CHECK, STARTED

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.states import Edge
    from outbox_core.engine.model.stored import StoredEffect

NO_DEAD_EVENTS = {"kind": {"$ne": DEAD_EVENT}}
DEAD_EVENTS = {"kind": DEAD_EVENT}

_AUDIT_FIELDS = {**dict.fromkeys(("seq", "event_id", "kind", "error_class", "attempts"), 1), "now": NOW}
_AUDIT_FIELDS |= CANCELLED_FIELDS
_RUN_UNLESS_CLAIMED = replace(states.RUN_NOW, sources=(State.PENDING, State.PAUSED, State.BLOCKED))
_CANCEL_CLAIMED = replace(states.TERMINATE, name=states.CANCEL.name)


@dataclass(frozen=True, slots=True)
class AuditedChange:
    """A transition that an operator requested. It applies to the effects that also match `only`."""

    edge: Edge
    code: str
    request: OperatorRequest
    outcome: str = ""
    only: Mapping[str, Any] = field(default_factory=dict)
    extra_detail: Mapping[str, str | int] = field(default_factory=dict)
    fields: Mapping[str, Any] = field(default_factory=dict)
    """Expressions that are written in addition to the edge's, or in their place."""

    def transition_values(self) -> TransitionValues:
        """Return the values to write to each effect."""
        request = self.request
        return TransitionValues(
            outcome=self.outcome,
            by=request.by,
            why=request.why,
            operation=request.operation,
            from_start=request.from_start,
            accept_changes=request.accept_changes,
            failed_steps=FailedSteps(request.step_positions, (), request.kept_pages)
            if request.step_positions
            else None,
        )

    def detail(self, effect: Mapping[str, Any]) -> dict[str, str | int]:
        """Return the detail of an effect's audit record."""
        restart: dict[str, str | int] = {"from_start": 1} if self.request.from_start else {}
        if self.request.from_step:
            restart["from_step"] = self.request.from_step
        if self.request.accepted:
            restart["despite"] = ", ".join(self.request.despite)[:MAX_DETAIL_CHARS]
        if self.request.accept_changes:
            restart["accept_changes"] = 1
        if self.request.without_undo:
            restart["without_undo"] = 1
        return {**_settled_detail(effect), **self.extra_detail, **restart, "operation": self.request.operation}


def _dead_lettered_by(upto: datetime | None) -> dict[str, Any]:
    """Return a filter for effects dead-lettered by `upto`. Malformed timestamps also match."""
    return {} if upto is None else {"updated_at": {"$not": {"$gt": upto}}}


class Changes(EffectCollections):
    """Replays, discards, cancels and recreates effects."""

    def replay(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        """Make failed effects due with their attempts reset, auditing each in the transaction.

        Returns the ids that this operation replayed, including in an earlier attempt of this call. Only one of two
        concurrent operations replays an effect, and no operation replays it twice. Skips effects that failed again
        after `upto`, and dead events (see `rematched`). Takes keys from `dead`; a non-string key is returned as its
        `repr`. Raises ContentionError if an effect is settled concurrently; retry the aborted transaction.

        The request's `accepted` tasks lose the marks for which a retry is refused, unless they have run since.
        """
        if claims := dict(request.accepted):
            unchanged = {"_id": {"$in": list(claims)}, "claim_id": {"$in": list(claims.values())}}
            self._update_all({**unchanged, "tenant_id": self._tenants}, despite_update(), transaction)
        if request.accept_changes and request.called:
            stopped = {"_id": {"$in": list(request.called)}, "tenant_id": self._tenants, **FAILED_BY_CHECK}
            self._update_all(stopped, [{"$set": ACCEPTANCE}], transaction)
        only = {**NO_DEAD_EVENTS, **_dead_lettered_by(upto)}
        return self._audited(transaction, effect_ids, AuditedChange(states.REPLAY, AUDIT_REPLAYED, request, only=only))

    def discard(
        self,
        transaction: Transaction,
        effect_ids: Iterable[Any],
        request: OperatorRequest,
        *,
        upto: datetime | None = None,
    ) -> frozenset[str]:
        """Discard failed effects, including dead events. Otherwise like `replay`."""
        change = AuditedChange(states.DISCARD, AUDIT_DISCARDED, request, DISCARDED, only=_dead_lettered_by(upto))
        return self._audited(transaction, effect_ids, change)

    def rematched(self, transaction: Transaction, effect_id: str, request: OperatorRequest, created: int) -> bool:
        """Settle a dead event after its `created` effects have been materialized. Audited.

        Returns False if it is no longer a dead event, unless this operation settled it. Raises like `replay`.
        """
        detail = {"rows": created}
        change = AuditedChange(
            states.REMATCH, AUDIT_REMATCHED, request, REMATCHED, only=DEAD_EVENTS, extra_detail=detail
        )
        return effect_id in self._audited(transaction, [effect_id], change)

    def cancel_many(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Settle waiting effects without running them, and audit that. Returns the ids that this operation changed."""
        return self._audited(transaction, effect_ids, AuditedChange(states.CANCEL, AUDIT_CANCELLED, request, CANCELLED))

    def cancel_matches(
        self, transaction: Transaction, effect_ids: Sequence[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Like `cancel_many`, for matches. A claimed one is cancelled too, and its worker cannot store the call."""
        # A worker stores the call in one transaction with the fenced outcome, so ending its claim prevents both.
        claimed = {"_id": {"$in": list(effect_ids)}, "tenant_id": self._tenant, "state": State.CLAIMED.value}
        for match in self._read({**claimed, "kind": LAUNCH}, ["claim_id"], transaction):
            held = edge_filter(states.RELEASE, self._tenant, [match["_id"]], match["claim_id"])
            self._update_all(held, edge_update(states.RELEASE, TransitionValues()), transaction)
        cancelled = self.cancel_many(transaction, effect_ids, request)
        # A result finds its match by this field, which a stored match may lack.
        call_ids = [{"_id": one, "tenant_id": self._tenant, "call_id": call_id_of(one)} for one in cancelled]
        self._set_in(transaction, EFFECTS, call_ids)
        return cancelled

    def cancel_replaced(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Like `cancel_many`, for tasks whose ids the last task of a canvas has yet to take over."""
        change = AuditedChange(states.CANCEL_REPLACED, AUDIT_CANCELLED, request, CANCELLED, only=CONTINUED)
        return self._audited(transaction, effect_ids, change)

    def run_many_now(
        self, transaction: Transaction, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Make pending effects due, unless they already are. Otherwise like `cancel_many`.

        A request to `accept_changes` instead applies to the started tasks that are pending, paused or
        blocked. They lose their open wait, become due and keep their state.
        """
        change = AuditedChange(states.RUN_NOW, AUDIT_MADE_DUE, request, only={"$expr": {"$gt": ["$not_before", NOW]}})
        if request.accept_changes:
            change = replace(change, edge=_RUN_UNLESS_CLAIMED, only=STARTED)
        return self._audited(transaction, effect_ids, change)

    def end_wait(self, transaction: Transaction, task: StoredEffect, position: str, request: OperatorRequest) -> bool:
        """Move the end of a suspended task's wait, the step at `position`, to now. Make the task due, and audit that.

        Returns False if the task has been claimed or has ended since it was read. A paused task stays paused. A
        repeated call with the same request changes nothing, and returns True.
        """
        # Only a run can bring a task to another wait, and each run has a new claim.
        only = {"claim_id": task.claim_id, "waits_for": task.waits_for}
        times = {name: {"$min": [f"${name}", NOW]} for name in ("not_before", f"steps.{position}.until")}
        step = task.steps[position]
        change = AuditedChange(
            _RUN_UNLESS_CLAIMED,
            AUDIT_WAIT_ENDED,
            request,
            only=only,
            extra_detail={"step": step_label(step.name, step.number)[:MAX_DETAIL_CHARS]},
            fields={**times, "state": "$state"},
        )
        return bool(self._audited(transaction, [task.effect_id], change))

    def terminate(self, transaction: Transaction, effect_id: str, request: OperatorRequest) -> bool:
        """Revoke a claimed task, and ask its worker, once, to end the run. Otherwise like `rematched`."""
        is_new = {"$not": [{"$eq": ["$terminated_claim", "$claim_id"]}]}
        only = {"kind": TASK, "$expr": is_new if request.at_deadline else {"$or": [is_new, f"${OVERDUE}"]}}
        change = AuditedChange(states.TERMINATE, AUDIT_TERMINATED, request, only=only)
        changed = self._audited(transaction, [effect_id], change)
        self._revoke_claimed(transaction, changed, terminate=True)
        return bool(changed)

    def cancel_claimed(
        self, transaction: Transaction, effect_ids: Sequence[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Like `cancel_many`, for claimed tasks. They are revoked, so their runs end after the current step."""
        # With the operation's own id, a repeated `cancel_many` would report these tasks as ended.
        request = replace(request, operation=f"{request.operation}-claimed")
        change = AuditedChange(_CANCEL_CLAIMED, AUDIT_CANCELLED, request, only={"kind": TASK})
        changed = self._audited(transaction, effect_ids, change)
        self._revoke_claimed(transaction, changed, terminate=False)
        return changed

    def _revoke_claimed(self, transaction: Transaction, effect_ids: Collection[str], *, terminate: bool) -> None:
        claimed = {"tenant_id": self._tenant, "state": State.CLAIMED.value}
        query = {"_id": {"$in": list(effect_ids)}, **claimed}
        for task in self._read(query, ["queue"], transaction) if effect_ids else ():
            update = revoke_update(stored_text(task, "queue"), terminate=terminate)
            self._update({"_id": {"$in": [task["_id"]]}, **claimed}, update, transaction)

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, request: OperatorRequest
    ) -> frozenset[str]:
        """Recreate missing effects with creation time `now`, auditing each in the transaction.

        Returns the ids that this operation created, including in an earlier attempt of this call. Existing effects are
        unchanged. Raises ContentionError if an effect is created concurrently; retry the aborted transaction.
        """
        for effect in effects:
            require_own(self._tenant, effect.tenant_id, "an effect")
        collection = transaction.database[EFFECTS]
        session = session_of(transaction)
        ids = [effect.effect_id for effect in effects]
        with translated():
            # No tenant filter: `_id` is unique across tenants.
            found = collection.find({"_id": {"$in": ids}}, {"_id": 1}, session=session)
            existing = set(ids_of(found.batch_size(len(ids) + 1)))
        already_repaired = self._already_audited(transaction, REPAIRED, ids, request)
        missing = [effect for effect in effects if effect.effect_id not in existing]
        if missing and insert_all(collection, [restored_document(one, now, request) for one in missing], session):
            raise ContentionError("an effect was created concurrently")
        for effect in missing:
            record = self._audit_record(REPAIRED, effect.effect_id, now, request, repaired_detail(effect, request))
            if effect.effect_id not in already_repaired and not write_audits(transaction, [record]):
                raise ContentionError("a concurrent repair wrote the effect's audit record")
        return already_repaired | {effect.effect_id for effect in missing}

    def _audited(self, transaction: Transaction, effect_ids: Iterable[Any], change: AuditedChange) -> frozenset[str]:
        """Apply and audit a change. Return the ids that its operation has changed, now or in an earlier attempt."""
        stored_ids = {document_id({"_id": key}): key for key in effect_ids}
        if not stored_ids:
            return frozenset()
        already_settled = self._already_audited(transaction, change.code, stored_ids, change.request)
        remaining = [key for effect_id, key in stored_ids.items() if effect_id not in already_settled]
        collection = transaction.database[EFFECTS]
        session = session_of(transaction)
        query = {**edge_filter(change.edge, self._tenant, remaining), **change.only}
        with translated():
            found = raw(collection).find(query, _AUDIT_FIELDS, session=session).hint(BY_ID)
            effects = [readable(document) for document in found.batch_size(len(stored_ids) + 1)]
        if not effects:
            return already_settled
        query = {**edge_filter(change.edge, self._tenant, ids_of(effects)), **change.only}
        update = edge_update(change.edge, change.transition_values())
        update[0]["$set"] |= change.fields
        how = change.request
        update += stop_marks(terminate=how.terminate, without_undo=how.without_undo, at_deadline=how.at_deadline)
        with translated():
            result = collection.update_many(query, update, hint=BY_ID, session=session)
        records = [
            self._audit_record(change.code, document_id(effect), effect["now"], change.request, change.detail(effect))
            for effect in effects
        ]
        if result.matched_count != len(effects) or not write_audits(transaction, records):
            raise ContentionError("another operator changed it at the same time")
        if change.outcome in {CANCELLED, DISCARDED}:
            after_commit(transaction, partial(count_cancelled, self.meters, effects, effects[0]["now"]))
        return already_settled | {document_id(effect) for effect in effects}

    def _already_audited(
        self, transaction: Transaction, code: str, effect_ids: Iterable[str], request: OperatorRequest
    ) -> frozenset[str]:
        """Return the effects that an earlier attempt of this operation changed."""
        by_key = {join_key(code, effect_id, request.operation): effect_id for effect_id in effect_ids}
        return frozenset(by_key[key] for key in audited(transaction, self._tenant, list(by_key)))

    def _audit_record(
        self, code: str, effect_id: str, at: datetime, request: OperatorRequest, detail: Mapping[str, str | int]
    ) -> dict[str, Any]:
        key = join_key(code, effect_id, request.operation)
        return audit_document(
            self._tenant, key=key, code=code, subject=effect_id, at=at, by=request.by, why=request.why, detail=detail
        )


def _settled_detail(effect: Mapping[str, Any]) -> dict[str, str | int]:
    """Return the audit details that identify a settled effect after it has expired."""
    counts = {name: effect.get(name) for name in ("seq", "attempts")}
    strings = {name: effect.get(name) for name in ("event_id", "kind", "error_class")}
    return {
        **{name: value for name, value in counts.items() if isinstance(value, int) and not isinstance(value, bool)},
        **{name: value[:MAX_DETAIL_CHARS] for name, value in strings.items() if isinstance(value, str) and value},
    }


def restored_document(effect: NewEffect, now: datetime, request: OperatorRequest) -> dict[str, Any]:
    """Build the document for an effect that an operator recreates."""
    entry = {"edge": effect.birth.name, "at": now, "by": request.by, "why": request.why, "operation": request.operation}
    return {**effect_document(effect, now), "history": [entry]}
