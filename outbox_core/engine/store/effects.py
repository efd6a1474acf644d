"""The effect store on MongoDB, and its methods that insert effects and tasks.

`MongoEffectStore` inherits its other methods from one class for each topic. `protocols.py` documents them all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import require_own, task_key
from outbox_core.common.payload import json_bytes
from outbox_core.common.reused_ids import CALLERS_ENTRIES, with_callers_entries
from outbox_core.common.tags import TAGS, continued_tags
from outbox_core.common.transactions import is_in_memory
from outbox_core.engine.keys.store.named_mongo import NamedCalls
from outbox_core.engine.keys.store.ordering_mongo import Ordering
from outbox_core.engine.keys.store.staged_mongo import StagedCalls
from outbox_core.engine.keys.store.turns_mongo import Turns
from outbox_core.engine.keys.turns import UNSHARED
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.model.deadlines import DEADLINE_AT, DEADLINE_MS, OVERDUE, inherited_deadline
from outbox_core.engine.model.effect import Effect, Enqueued, Holder
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.streams import STREAM_FIELDS, continued_stream
from outbox_core.engine.mongo.client import estimated_now, is_stand_in
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all, insert_in_order, insert_missing
from outbox_core.engine.mongo.transactions import collection_in, session_of
from outbox_core.engine.pauses.store.pauses_mongo import Pausing
from outbox_core.engine.store.claiming import Claiming
from outbox_core.engine.store.effects_codec import (
    claimed_fields,
    claimed_task_document,
    decode_effect,
    effect_document,
    task_document,
)
from outbox_core.engine.store.leases import Reclaiming
from outbox_core.engine.store.outcomes import CombinedWrites
from outbox_core.engine.store.revocations import Revocations
from outbox_core.engine.workflows.chords import without_needless_checks
from outbox_core.engine.workflows.stand_ins import continued_retention
from outbox_core.engine.workflows.store.chords_mongo import Chords
from outbox_core.engine.workflows.store.inbox_mongo import Inboxes
from outbox_core.engine.workflows.store.steps_codec import UNTIL_FINISHED, WORKFLOW_FIELDS
from outbox_core.engine.workflows.store.steps_mongo import UndoWrites
from outbox_core.engine.workflows.store.unread_mongo import UnreadSignals
from outbox_core.errors import InvalidInputError, RowsRefusedError, UnstorableRowError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta

    from pymongo.client_session import ClientSession
    from pymongo.collection import Collection

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewEffect, NewTask

_KEPT_OF_KEY = ("ordering_key", "position", "dead_blocks")


class MongoEffectStore(
    Claiming,
    Reclaiming,
    Revocations,
    CombinedWrites,
    Ordering,
    NamedCalls,
    Pausing,
    StagedCalls,
    Turns,
    UndoWrites,
    Inboxes,
    UnreadSignals,
    Chords,
):
    """The store of one tenant's effects and run records, which it keeps consistent with each other.

    Every write by id filters on effect id, tenant, `claim_id` and state. The methods that insert, claim and settle
    effects also work for a group of tenants. Every call may raise TransientError.
    """

    def enqueue(
        self,
        tasks: Sequence[NewTask],
        transaction: Transaction | None = None,
        holders: Mapping[str, Holder] | None = None,
        *,
        in_application: bool = False,
        marks: bool = True,
    ) -> Enqueued:
        """Store calls of tasks, after applying the writes to chords that they carry.

        A call whose id exists changes nothing and aborts no transaction, unless it takes over the id of a replaced
        task. Unique calls need a transaction, and raise ContentionError if another transaction uses their key or a
        worker claims their task. A new task whose id is in `holders` is stored as claimed.

        `in_application` means that the transaction is the application's. It may be open for long, so no ordering key is
        locked in it. If `marks` is also true, the tasks are marked `in_transaction`, so that their claims look for
        revocations that preceded the commit.
        """
        for task in tasks:
            self._require_own(task)
        if transaction is not None and is_in_memory(transaction) and not is_stand_in(self._database):
            raise InvalidInputError("a task on MongoDB cannot join an in-memory transaction; use OutboxTest(app=app)")
        if chunks := [chunk for task in tasks for chunk in task.chunks]:
            self.store_chunks(chunks)
        now = estimated_now(self._database)
        self.write_chords(tasks, transaction)
        tasks = without_needless_checks(tasks)
        tasks, merging = self._merge(tasks, now, transaction)
        duplicates: set[str] = set()
        claimed: list[Effect] = []
        size = self._limits.command_rows
        for start in range(0, len(tasks), size):
            some = tasks[start : start + size]
            positions = self._positions(some, now, transaction, in_application=in_application)
            inserted, existing = self._insert_tasks(
                some, positions, now, transaction, holders or {}, marks=in_application and marks
            )
            if existing and (transaction is None or in_application):  # Any other transaction has locked the tally.
                self._remove_from_tallies(existing)
            duplicates |= inserted.duplicates
            claimed += inserted.claimed
        if duplicates and (parts := self._parts_of_duplicates(tasks, duplicates)):
            self.enqueue(parts, transaction)
        # A unique call that is repeated finds itself as the task to be merged into.
        duplicates.update(call_id for call_id, task_id in merging.merged.items() if call_id == task_id)
        return Enqueued(now, frozenset(duplicates), merging.merged, claimed, merging.expected)

    def _insert_tasks(
        self,
        tasks: Sequence[NewTask],
        positions: Sequence[int],
        now: datetime,
        transaction: Transaction | None,
        holders: Mapping[str, Holder],
        *,
        marks: bool,
    ) -> tuple[Enqueued, list[NewTask]]:
        """Insert one batch of tasks, and also return those whose ids existed.

        Such a task is a duplicate, unless it takes over a replaced task.
        """
        session = session_of(transaction)
        effects = collection_in(transaction, self._effects)
        revocations = self.revocations_of(tasks)
        positions = [task.kept_position or at for task, at in zip(tasks, positions, strict=True)]
        documents = [task_document(task, now, revocations, at) for task, at in zip(tasks, positions, strict=True)]
        if marks:
            for document in documents:
                document["in_transaction"] = True
        held = [index for index, task in enumerate(tasks) if task.task_id in holders]
        for index in held:
            documents[index] |= claimed_fields(documents[index], holders[tasks[index].task_id], now)
        stored = _insert_new(effects, tasks, documents, session)
        successors = [(tasks[index], positions[index]) for index in stored if tasks[index].takes_over]
        taken_over = self._take_over(effects, successors, now, revocations, transaction) if successors else set()
        claimed = [decode_effect(documents[index]) for index in held if index not in stored]
        existing = [tasks[index] for index in stored]
        return Enqueued(now, frozenset(task.task_id for task in existing) - taken_over, claimed=claimed), existing

    def _take_over(
        self,
        effects: Collection[dict[str, Any]],
        successors: Sequence[tuple[NewTask, int]],
        now: datetime,
        revocations: Mapping[str, datetime],
        transaction: Transaction | None,
    ) -> set[str]:
        """Overwrite replaced tasks with the calls that take over their ids, and return the ids that were taken over.

        A task that calls `replace` keeps its document until the last task of the new canvas is stored under the same
        id. `successors` pairs each call with its position in its ordering key. A call that `keeps_key` is stored in
        the transaction in which the replaced task frees the key, so no other call can get the key in between.
        """
        session = session_of(transaction)
        by_id = {task_key(task.tenant_id, task.task_id): (task, position) for task, position in successors}
        replaced = {"tenant_id": self._tenants, "outcome": DropReason.REPLACED.value}
        fields = ["tenant_id", *_KEPT_OF_KEY, "key_changed", "claim_id", "claimed_at", "unique_key", *WORKFLOW_FIELDS]
        fields += ["bot_id", "origin", "replaced_by", "first_replaced_by", DEADLINE_AT, DEADLINE_MS]
        fields += [OVERDUE, TAGS, *STREAM_FIELDS, "updated_at", "replaced_calls", UNSHARED, UNTIL_FINISHED]
        fields += ["matched_at", *(f"trace.{name}" for name in CALLERS_ENTRIES)]
        with translated():
            found = list(effects.find({"_id": {"$in": list(by_id)}, **replaced}, fields, session=session, hint=BY_ID))
            for old in found:
                own = {"tenant_id": old["tenant_id"]}
                task, position = by_id[old["_id"]]
                if old.get("key_changed") and not task.keeps_key:
                    # The flag would be lost, so move it to a blocked effect of the key.
                    blocked = {**own, "ordering_key": old.get("ordering_key"), "state": State.BLOCKED.value}
                    effects.update_one(blocked, {"$set": {"key_changed": True}}, session=session, hint="ordered")
                document = task_document(task.continuing(StoredEffect(old).claimed_at), now, revocations, position)
                successor = self._continued(old, document, transaction) | inherited_deadline(old, document)
                successor |= continued_tags(old, document)
                successor |= continued_stream(old, successor)
                successor |= continued_retention(old, successor)
                successor["trace"] = with_callers_entries(successor["trace"], old.get("trace") or {})
                if task.keeps_key:
                    successor |= {name: old[name] for name in _KEPT_OF_KEY if name in old} | {"key_held": True}
                if old.get("origin"):
                    successor["origin"] = {**old["origin"], "dependent": False, "provisional": False}
                effects.replace_one({**replaced, **own, "_id": old["_id"]}, successor, session=session)
        return {by_id[old["_id"]][0].task_id for old in found}

    def estimated_now(self) -> datetime:
        """Return the server time, up to one round trip early."""
        return self._now()

    def hold_limiter(self, key: str, length: timedelta, by: str) -> None:
        """Stop a limiter from granting permits for `length`. A longer hold that is in force is not shortened."""
        MongoLimiters(self._database).hold(key, length, by)

    def wake_lines(self, keys: Sequence[str]) -> None:
        """Make the lines of these limiters due, and renew the turns that have expired while they slept."""
        MongoLimiters(self._database).wake(keys)

    def remaining_hold(self, key: str) -> timedelta:
        """Return how much longer a limiter is stopped by `hold_limiter`, or zero."""
        return MongoLimiters(self._database).remaining_hold(key)

    def check(self, effect: NewEffect) -> None:
        """Raise UnstorableRowError if the effect cannot be encoded or is too large. No I/O."""
        require_own(self._tenant, effect.tenant_id, "an effect")
        try:
            if effect.attributes is not None:
                effect.attributes.require_storable("the set of event attributes")
            if effect.trace:
                json_bytes(dict(effect.trace), "the trace")
        except InvalidInputError as error:
            raise UnstorableRowError(str(error)) from error

    def materialize(
        self, effects: Sequence[NewEffect], now: datetime, transaction: Transaction | None = None
    ) -> frozenset[str]:
        """Insert effects with the creation time `now`, and return the ids of the new ones. Idempotent.

        Existing effects are unchanged, in any state. An effect can carry a call, whose id is also returned if the call
        was stored. In a transaction, no call is stored.

        Returns only once every effect is durable on a majority. Raises RowsRefusedError if the store permanently
        rejects some, and TransientError for any other failure, including a write concern error. The caller advances its
        cursor in the event log next, and must not move it beyond effects that a failover could roll back (E12).
        """
        for effect in effects:
            if effect.tenant_id not in self._others:
                require_own(self._tenant, effect.tenant_id, "an effect")
        if session := session_of(transaction):
            documents = [effect_document(effect, now) for effect in effects]
            new_indexes = insert_missing(collection_in(transaction, self._effects), documents, session)
            return frozenset(effect.effect_id for index, effect in enumerate(effects) if index in new_indexes)
        inserted = self._insert_with_calls(effects, now)
        effects = [effect for effect in effects if effect.effect_id not in inserted]
        refused: dict[str, str] = {}
        stopped: set[str] = set()
        ordered = any(effect.placement and effect.placement.key for effect in effects)
        # Inserts take a seventh of the time of `$setOnInsert` upserts. Commands are bounded, because each duplicate
        # enlarges the size-limited reply (E47).
        for start in range(0, len(effects), self._limits.command_rows):
            chunk = effects[start : start + self._limits.command_rows]
            documents = [effect_document(one, now) for one in chunk if not (ordered and one.tenant_id in stopped)]
            rejections = (insert_in_order if ordered else insert_all)(self._effects, documents)
            for rejection in rejections:
                if (rejection.code, rejection.key) != (DUPLICATE_KEY, ("_id",)):
                    refused[documents[rejection.index]["_id"]] = rejection.reason
                    stopped.add(documents[rejection.index]["tenant_id"])
            rejected_indexes = {rejection.index for rejection in rejections}
            inserted |= {document["_id"] for index, document in enumerate(documents) if index not in rejected_indexes}
        if refused:
            raise RowsRefusedError(refused, frozenset(inserted))
        return frozenset(inserted)

    def _insert_with_calls(self, effects: Sequence[NewEffect], now: datetime) -> set[str]:
        """Insert the effects and then their calls, up to the first that exists or is refused. Return the new ids.

        A call is thus stored only if every effect was new. A launch that was stored earlier may have been paused or
        cancelled, or may have made its call long ago.
        """
        calls = [claimed_task_document(one.call, one.holder, now) for one in effects if one.call and one.holder]
        if not calls or len(effects) + len(calls) > self._limits.command_rows:
            return set()
        documents = [*(effect_document(effect, now) for effect in effects), *calls]
        rejections = insert_all(self._effects, documents, ordered=True)
        stored = documents[: rejections[0].index] if rejections else documents
        return {document["_id"] for document in stored}


def _insert_new(
    effects: Collection[dict[str, Any]],
    tasks: Sequence[NewTask],
    documents: Sequence[dict[str, Any]],
    session: ClientSession | None,
) -> list[int]:
    """Insert the documents of tasks, and return the indexes of the tasks that already existed."""
    if session is not None and any(task.may_exist for task in tasks):
        inserted = insert_missing(effects, documents, session)
        return [index for index in range(len(tasks)) if index not in inserted]
    if session is None and any(task.key for task in tasks):
        rejections = insert_in_order(effects, documents)
    else:
        rejections = insert_all(effects, documents, session)
    for rejection in rejections:
        if rejection.code != DUPLICATE_KEY:
            raise InvalidInputError(f"task {tasks[rejection.index].task_id} cannot be stored: {rejection.reason}")
    return [rejection.index for rejection in rejections]
