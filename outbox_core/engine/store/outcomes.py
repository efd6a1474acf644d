"""Settle claimed effects on MongoDB, which means storing the outcomes of their runs.

Every write to an effect is fenced: it matches only while the effect has the writer's `claim_id`. Suppose that worker A
freezes while it runs `send_invoice`, its lease expires, and worker B claims the call. A's late outcome then matches
nothing, and only B's is stored.

A run record, which has a bot's result or error, is written before its effect. After a crash between the two writes, the
next claim finds the record of a success, and does not run the bot again.

`CombinedWrites` stores outcomes and the calls that follow them in one command; see `engine/settle/writer.py`.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne
from pymongo.errors import BulkWriteError

from outbox_core.common.ids import effect_label
from outbox_core.common.payload import stored_text
from outbox_core.engine.model import states
from outbox_core.engine.model.chunks import chunk_ids
from outbox_core.engine.model.effect import Enqueued
from outbox_core.engine.model.outcomes import Settlement, TransitionValues
from outbox_core.engine.model.states import CLAIM, State
from outbox_core.engine.mongo.errors import DRIVER_ERRORS, as_outbox_error, is_contention, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all, insert_if_missing, only_duplicates, write_unless_duplicate
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS, claimed_fields, decode_effect, task_document
from outbox_core.engine.store.protocols import Marked, Settled
from outbox_core.engine.store.runs_codec import run_document, run_fields
from outbox_core.engine.store.transitions_codec import claims_filter, edge_filter, edge_update
from outbox_core.engine.workflows.resuming import SuspendedTask
from outbox_core.engine.workflows.store.steps_codec import result_update
from outbox_core.errors import ClaimLostError, TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Claim, Effect, Holder, NewTask
    from outbox_core.engine.model.outcomes import RunPeriod, RunRecord
    from outbox_core.engine.model.states import Edge
    from outbox_core.engine.store.protocols import Claims
    from outbox_core.engine.workflows.resuming import Resumption

    _Run = tuple[str, Effect, Claim, RunRecord]

_SHARED_RESULT_CHARS = 2_000
_NO_UNDO = {"has_undo": None}
_MARKS = ["revoked", "has_undo"]

_NOT_COMPARED = {"steps": "", "signals": ""}
_NOT_REVOKED = {"revoked": {"$ne": True}}


class OutcomeWrites(EffectCollections):
    """The methods that settle effects, in batches or inside a transaction."""

    def settle_claims(self, claims: Claims, *, had_conflict: bool = False, workflows: Sequence[str] = ()) -> Settled:
        """Store the outcomes of claimed effects: first the run records, then the effects' new states.

        An effect must appear only once. The call can be repeated after a lost response: an effect that is already in
        its new state under the same claim counts as `owned`. A run record overwrites only one from the same or an older
        claim.

        If an effect is locked, it raises WriteConflictError after a second. It does so at once with `had_conflict`,
        which says that an earlier try has met a lock.

        `workflows` has the ids of ending tasks, for which the same command finds out whether any has a signal.
        """
        expected = {
            effect_id: (claim.claim_id, settlement.edge.target)
            for claim, settlements in claims
            for effect_id, settlement in settlements.items()
        }
        if not expected:
            return Settled(frozenset(), frozenset())
        return self._write_claimed(
            expected, lambda: self._settle(claims, expected, workflows), had_conflict=had_conflict
        )

    def _settle(self, claims: Claims, expected: Mapping[str, tuple[str, State]], workflows: Sequence[str]) -> Settled:
        writes = self._transitions(claims, without_undos=True)
        if workflows:
            # This changes nothing, but counts as a match. It comes last, because a task accepts signals until it ends.
            done = {"state": State.DONE.value}
            signalled = {"_id": {"$in": list(workflows)}, "tenant_id": self._tenants, "signals": {"$exists": True}}
            writes.append(UpdateMany({**signalled, **done}, {"$set": done}, hint=BY_ID))
        self._write_runs(claims)
        try:
            with translated():
                written = self._effects.bulk_write(writes, ordered=bool(workflows))
        except TransientError as error:
            return self._check_settled(expected, error)
        if written.modified_count == len(expected):
            has_signals = written.matched_count > written.modified_count
            return Settled(frozenset(expected), frozenset(), without_signals=() if has_signals else workflows)
        return self._check_settled(expected, None)

    def _transitions(
        self, claims: Claims, also: Mapping[str, object] | None = None, *, without_undos: bool = False
    ) -> list[UpdateMany]:
        """Return the fenced updates that settle the effects. `also` is a further condition for each update.

        With `without_undos`, a task that has undos does not end without success, because nothing would start them.
        Effects with equal outcomes share one update, even if they belong to different claims.
        """
        claim_ids = {effect_id: claim.claim_id for claim, settlements in claims for effect_id in settlements}
        groups: dict[tuple[Edge, TransitionValues], dict[str, Settlement]] = defaultdict(dict)
        for _claim, settlements in claims:
            for effect_id, settlement in settlements.items():
                values = settlement.transition_values()
                if len(claim_ids) > 1 and _has_short_result(settlement):
                    values = replace(values, result="")
                groups[settlement.edge, values][effect_id] = settlement
        return [
            UpdateMany(
                {
                    **claims_filter(edge, self._tenants, {one: claim_ids[one] for one in group}),
                    **(also or {}),
                    **(_NO_UNDO if without_undos and _is_unsuccessful(group) else {}),
                },
                edge_update(edge, values, _periods(group), {} if values.result else _results(group)),
                hint={"_id": 1},
            )
            for (edge, values), group in groups.items()
        ]

    def _check_settled(self, expected: Mapping[str, tuple[str, State]], error: TransientError | None) -> Settled:
        """Read which effects were settled and which were lost, after a write that failed or matched too few.

        `expected` has each effect's claim id and new state. Raises TransientError if an effect is still claimed under
        its claim id and has no undos, because the write must then be repeated.
        """
        query = {"_id": {"$in": list(expected)}, "tenant_id": self._tenants}
        found = self._find(EFFECTS, query, ["state", "claim_id", "has_undo"], hint=BY_ID, batch_size=len(expected) + 1)
        current = {one["_id"]: one["state"] for one in found if one.get("claim_id") == expected[one["_id"]][0]}
        claimed = frozenset(effect_id for effect_id, state in current.items() if state == State.CLAIMED)
        if not claimed.issubset(_marked(found).with_undo):
            raise error or TransientError("some outcomes were not stored")
        owned = {effect_id for effect_id, state in current.items() if state == expected[effect_id][1].value}
        return Settled(frozenset(owned), frozenset(expected) - owned - claimed, with_undo=claimed)

    def _runs_of(self, claims: Claims) -> Iterator[_Run]:
        for claim, settlements in claims:
            for effect in claim.effects:
                settlement = settlements.get(effect.effect_id)
                if settlement is not None and settlement.run is not None:
                    tenant_id = effect.tenant_id if effect.tenant_id in self._others else self._tenant
                    yield tenant_id, effect, claim, settlement.run

    def _write_runs(self, claims: Claims) -> None:
        """Write the run records of the settlements, except where a newer claim has written one."""
        inserts: list[_Run] = []
        upserts: list[_Run] = []
        for tenant_id, effect, claim, run in self._runs_of(claims):
            # A first attempt rarely has a run record yet, and an insert costs a seventh of an upsert.
            runs = upserts if effect.attempts else inserts
            runs.append((tenant_id, effect, claim, run))
        if inserts:
            documents = [run_document(*one) for one in inserts]
            upserts += [inserts[rejection.index] for rejection in insert_all(self._runs, documents)]
        # A duplicate key means that a newer claim wrote the record, so this write is fenced out.
        write_unless_duplicate(self._runs, [_run_update(*one) for one in upserts])

    def mark_consumed(self, transaction: Transaction, claim: Claim, effect_id: str) -> None:
        """Mark the effect's labels as consumed, in the transaction that removes them.

        Raises ClaimLostError if the claim no longer holds the effect. The caller must then abort the transaction.
        """
        with translated():
            self._transition_in(transaction, claim, effect_id, Settlement(edge=states.MARK_CONSUMED))

    def settle_in(self, transaction: Transaction, claims: Claims) -> Marked:
        """Settle effects as `settle_claims` does, but in a transaction, and including the tasks with undos.

        Raises ClaimLostError if a claim no longer holds its effect. The caller must then abort the transaction.
        """
        session = session_of(transaction)
        ids = [effect_id for _, settlements in claims for effect_id in settlements]
        try:
            self._write_runs_in(transaction, claims)
            # The state changes come last. If one matches no effect, the transaction must not commit.
            if len(ids) == 1:
                ((claim, settlements),) = claims
                return _marked([self._transition_in(transaction, claim, ids[0], settlements[ids[0]])])
            if self._effects.bulk_write(self._transitions(claims), session=session).matched_count < len(ids):
                raise ClaimLostError("a claim no longer holds one of its effects")
            marked = {"_id": {"$in": ids}, "tenant_id": self._tenants, "$or": [{name: True} for name in _MARKS]}
            return _marked(self._read(marked, _MARKS, transaction))
        except BulkWriteError as error:
            if is_contention(error) or not only_duplicates(error):
                raise as_outbox_error(error) from error
            raise ClaimLostError("a newer claim has written a run record") from error
        except DRIVER_ERRORS as error:
            raise as_outbox_error(error) from error

    def _write_runs_in(self, transaction: Transaction, claims: Claims) -> None:
        if runs := [_run_update(*one) for one in self._runs_of(claims)]:
            self._runs.bulk_write(runs, session=session_of(transaction))

    def _transition_in(
        self, transaction: Transaction, claim: Claim, effect_id: str, settlement: Settlement
    ) -> Mapping[str, Any]:
        """Apply a transition to one effect, and return its id and `_MARKS`. Raises ClaimLostError."""
        found = self._effects.find_one_and_update(
            edge_filter(settlement.edge, self._tenants, [effect_id], claim.claim_id),
            edge_update(settlement.edge, settlement.transition_values(), _periods({effect_id: settlement})),
            _MARKS,
            hint=BY_ID,
            session=session_of(transaction),
        )
        if found is None:
            raise ClaimLostError(f"the claim no longer holds {effect_label(effect_id)}")
        return found


def _marked(effects: Sequence[Mapping[str, Any]]) -> Marked:
    revoked = [effect["_id"] for effect in effects if effect.get("revoked")]
    return Marked(revoked, with_undo=[effect["_id"] for effect in effects if effect.get("has_undo") is not None])


def _is_unsuccessful(alike: Mapping[str, Settlement]) -> bool:
    return next(iter(alike.values())).is_unsuccessful_end


def _has_short_result(settlement: Settlement) -> bool:
    """Return whether an outcome has a short result that refers to no chunks.

    Outcomes that differ only in short results share one update, which costs the server far less than one update each.
    """
    return 0 < len(settlement.result) <= _SHARED_RESULT_CHARS and not chunk_ids(settlement.result)


def _results(settlements: Mapping[str, Settlement]) -> dict[str, str]:
    return {effect_id: settlement.result for effect_id, settlement in settlements.items() if settlement.result}


def _periods(settlements: Mapping[str, Settlement]) -> dict[str, RunPeriod]:
    return {effect_id: settlement.ran for effect_id, settlement in settlements.items() if settlement.ran}


def _run_update(tenant_id: str, effect: Effect, claim: Claim, run: RunRecord) -> UpdateOne:
    """Build an upsert that fails with a duplicate key error if a newer claim has written the run record."""
    not_newer = [{"claims": {"$lt": effect.claims}}, {"claims": effect.claims, "claim_id": claim.claim_id}]
    query = {"_id": effect.effect_id, "tenant_id": tenant_id, "$or": not_newer}
    return UpdateOne(query, {"$set": run_fields(effect, claim, run)}, upsert=True)


class CombinedWrites(OutcomeWrites):
    """The methods that store outcomes, insert calls and resume waiting callers together."""

    def suspended_tasks(self, effect_ids: Collection[str]) -> Mapping[str, SuspendedTask]:
        """Return the given tasks that are pending and have steps, omitting revoked, unique and malformed ones."""
        query: dict[str, Any] = {"_id": {"$in": list(effect_ids)}, "tenant_id": self._tenants, **_NOT_REVOKED}
        query |= {"state": State.PENDING.value, "unique_key": None}
        found = {}
        for document in self._read(query, None):
            with suppress(ValueError):
                effect = decode_effect(dict(document))
                if effect.call and effect.call.workflow:
                    waits_for = stored_text(document, "waits_for")
                    found[effect.effect_id] = SuspendedTask(effect, effect.call.workflow, waits_for, document)
        return found

    def settle_with_calls(
        self,
        transaction: Transaction,
        claims: Claims,
        calls: Sequence[NewTask],
        resumptions: Sequence[Resumption],
        holders: Mapping[str, Holder],
    ) -> Enqueued | None:
        """Settle effects, insert calls and resume callers in one command. Tasks in `holders` are stored as claimed.

        Returns None if an effect was revoked or lost, a call exists or is refused, or a caller has changed. The
        transaction must then be aborted.
        """
        now = self._now()
        documents = [task_document(call, now, {}, 0) for call in calls]
        claimed = [one.as_claimed(now) for one in resumptions if one.caller.effect.task_id in holders]
        for call, document in zip(calls, documents, strict=True):
            self._require_own(call)
            if call.task_id in holders:
                document.update(claimed_fields(document, holders[call.task_id], now))
                claimed.append(decode_effect(document))
        writes: list[Any] = [
            *self._transitions(claims, _NOT_REVOKED, without_undos=True),
            *(self._resuming(one, holders.get(one.caller.effect.task_id)) for one in resumptions),
            *map(insert_if_missing, documents),
        ]
        with translated():
            try:
                self._write_runs_in(transaction, claims)
                written = self._effects.bulk_write(writes, session=session_of(transaction))
            except BulkWriteError as error:
                if is_contention(error):
                    raise
                return None
        changes = sum(len(settlements) for _claim, settlements in claims) + len(resumptions)
        is_complete = written.matched_count == changes and len(written.upserted_ids or ()) == len(documents)
        return Enqueued(now, claimed=claimed) if is_complete else None

    def _resuming(self, resumption: Resumption, holder: Holder | None) -> UpdateOne:
        """Return the write that stores a call's result in the caller's step and, with `holder`, claims the caller.

        The write matches nothing if the caller's document has changed in any way since it was read. Its steps and
        signals are not compared, because whatever writes them also changes `claims`, `received` or `history`.
        """
        caller = resumption.caller
        effect = caller.effect
        is_unchanged = {
            "$eq": [{"$mergeObjects": ["$$ROOT", _NOT_COMPARED]}, {"$literal": {**caller.document, **_NOT_COMPARED}}]
        }
        query = {"_id": effect.effect_id, "tenant_id": effect.tenant_id, "$expr": is_unchanged}
        update = result_update(str(effect.queue), resumption.position, resumption.step, announces=holder is None)
        if holder is not None:
            lease = self._limits.effect_lease
            update += edge_update(
                CLAIM, TransitionValues(claim_id=holder.claim_id, worker=holder.worker, duration=lease)
            )
        return UpdateOne(query, update, hint=BY_ID)
