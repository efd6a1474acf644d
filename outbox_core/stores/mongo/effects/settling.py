"""Recording the outcomes of claimed effects. Run records are written first."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from pymongo import UpdateMany
from pymongo.errors import BulkWriteError

from outbox_core.effects import states as lifecycle
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import State
from outbox_core.effects.store import Settled
from outbox_core.errors import ClaimLostError, TransientError
from outbox_core.stores.mongo.effects.documents import run_document, run_update
from outbox_core.stores.mongo.effects.rows import BY_ID, EffectRows
from outbox_core.stores.mongo.effects.transitions import edge_filter, edge_update
from outbox_core.stores.mongo.errors import DRIVER_ERRORS, as_outbox_error, is_contention, translated
from outbox_core.stores.mongo.inserts import insert_all, only_duplicates, write_unless_duplicate
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.model import Claim, Effect
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.effects.states import Edge


class SettlingRows(EffectRows):
    """Settles effects, in batches or inside a transaction."""

    def finished_runs(self, effect_ids: Iterable[str]) -> frozenset[str]:
        ids = list(effect_ids)
        query = {
            "_id": {"$in": ids},
            "tenant_id": self._tenant,
            "finished_at": {"$type": "date"},
            "error": None,
        }
        with translated():
            found = self._runs.find(query, {"_id": 1}).hint(BY_ID).batch_size(len(ids) + 1)
            return frozenset(run["_id"] for run in found)

    def settle(self, claim: Claim, settlements: Mapping[str, Settlement]) -> Settled:
        return self.settle_claims([(claim, settlements)])

    def settle_claims(self, claims: Sequence[tuple[Claim, Mapping[str, Settlement]]]) -> Settled:
        groups: dict[tuple[str, Edge, TransitionValues], list[str]] = defaultdict(list)
        expected: dict[str, tuple[str, State]] = {}
        for claim, settlements in claims:
            for effect_id, settlement in settlements.items():
                groups[claim.claim_id, settlement.edge, settlement.transition_values()].append(effect_id)
                expected[effect_id] = (claim.claim_id, settlement.edge.target)
        if not expected:
            return Settled(frozenset(), frozenset())
        self._write_runs(claims)
        writes = [
            UpdateMany(edge_filter(edge, self._tenants, ids, claim_id), edge_update(edge, values), hint={"_id": 1})
            for (claim_id, edge, values), ids in groups.items()
        ]
        try:
            with translated():
                written = self._rows.bulk_write(writes, ordered=False)
        except TransientError as error:
            return self._check_settled(expected, error)
        if written.matched_count == len(expected):
            return Settled(frozenset(expected), frozenset())
        return self._check_settled(expected, None)

    def _check_settled(self, expected: Mapping[str, tuple[str, State]], error: TransientError | None) -> Settled:
        """Given each effect's claim and new state, determine which were settled and which were lost (E26)."""
        query = {"_id": {"$in": list(expected)}, "tenant_id": self._tenants}
        with translated():
            rows = self._rows.find(query, {"state": 1, "claim_id": 1}).hint(BY_ID).batch_size(len(expected) + 1)
            states = {row["_id"]: row["state"] for row in rows if row.get("claim_id") == expected[row["_id"]][0]}
        if any(state == State.CLAIMED.value for state in states.values()):
            raise error or TransientError("some effects of this claim were not settled")
        owned = {effect_id for effect_id, state in states.items() if state == expected[effect_id][1].value}
        return Settled(frozenset(owned), frozenset(expected) - owned)

    def _write_runs(self, claims: Sequence[tuple[Claim, Mapping[str, Settlement]]]) -> None:
        ran = []
        for claim, settlements in claims:
            for effect in claim.effects:
                settlement = settlements.get(effect.effect_id)
                if settlement is not None and settlement.run is not None:
                    ran.append((self._tenant_of(effect), effect, claim, settlement.run))
        # A first attempt rarely has a run record yet, and an insert costs a seventh of an upsert.
        inserts = [one for one in ran if not one[1].attempts]
        upserts = [one for one in ran if one[1].attempts]
        if inserts:
            documents = [run_document(*one) for one in inserts]
            upserts += [inserts[rejection.index] for rejection in insert_all(self._runs, documents)]
        # A duplicate key means that a newer claim wrote the record, so this write is fenced out.
        write_unless_duplicate(self._runs, [run_update(*one) for one in upserts])

    def _tenant_of(self, effect: Effect) -> str:
        return effect.tenant_id if effect.tenant_id in self._others else self._tenant

    def mark_consumed(self, transaction: Transaction, claim: Claim, effect_id: str) -> None:
        with translated():
            self._transition_in(transaction, lifecycle.MARK_CONSUMED, claim, effect_id, TransitionValues())

    def settle_in(self, transaction: Transaction, claim: Claim, effect_id: str, settlement: Settlement) -> None:
        session = session_of(transaction)
        effect = next(effect for effect in claim.effects if effect.effect_id == effect_id)
        try:
            if settlement.run is not None:
                self._runs.bulk_write([run_update(self._tenant, effect, claim, settlement.run)], session=session)
            # The state change comes last. If it matches no effect, the transaction must not commit.
            self._transition_in(transaction, settlement.edge, claim, effect_id, settlement.transition_values())
        except BulkWriteError as error:
            if is_contention(error) or not only_duplicates(error):
                raise as_outbox_error(error) from error
            raise ClaimLostError(f"{effect_id}: a newer claim has written the run record") from error
        except DRIVER_ERRORS as error:
            raise as_outbox_error(error) from error

    def _transition_in(
        self, transaction: Transaction, edge: Edge, claim: Claim, effect_id: str, values: TransitionValues
    ) -> None:
        """Apply a transition to one effect in a transaction. Raises ClaimLostError if the claim was lost."""
        written = self._rows.update_one(
            edge_filter(edge, self._tenant, [effect_id], claim.claim_id),
            edge_update(edge, values),
            hint=BY_ID,
            session=session_of(transaction),
        )
        if written.matched_count != 1:
            raise ClaimLostError(f"{effect_id}: the claim no longer holds the effect")
