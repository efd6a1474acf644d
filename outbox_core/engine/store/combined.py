"""Store outcomes and the calls that follow them in one command; see `engine/settle/combined.py`."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne
from pymongo.errors import BulkWriteError

from outbox_core.common.payload import stored_text
from outbox_core.engine.model.effect import Enqueued
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import CLAIM, State
from outbox_core.engine.mongo.errors import is_contention, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_if_missing
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.effects_codec import claimed_fields, decode_effect, task_document
from outbox_core.engine.store.outcomes import OutcomeWrites
from outbox_core.engine.store.transitions_codec import edge_update
from outbox_core.engine.workflows.resuming import SuspendedTask
from outbox_core.engine.workflows.store.steps_codec import delivery_update

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Holder, NewTask
    from outbox_core.engine.store.protocols import Claims
    from outbox_core.engine.workflows.resuming import Resumption

_NOT_COMPARED = {"steps": "", "signals": ""}
_NOT_REVOKED = {"revoked": {"$ne": True}}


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
        received = caller.workflow.received
        update = delivery_update(
            str(effect.queue), received, resumption.position, resumption.step, announces=holder is None
        )
        if holder is not None:
            lease = self._limits.effect_lease
            update += edge_update(
                CLAIM, TransitionValues(claim_id=holder.claim_id, worker=holder.worker, duration=lease)
            )
        return UpdateOne(query, update, hint=BY_ID)
