"""Remove the data of ended tasks, and its copies."""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

import pymongo

from outbox_core.common.ids import OWN_TASKS, join_key, split_key
from outbox_core.common.payload import stored_ids, stored_text
from outbox_core.common.transactions import after_commit
from outbox_core.engine.model.chunks import CHUNK_CHECK
from outbox_core.engine.model.effect import ACCUMULATE, TASK
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.outcomes import DELIVERED, DISCARDED, TransitionValues
from outbox_core.engine.model.states import DISCARD, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import UnlessIndexIsPending, estimated_now
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.chunks import CHUNKS, unlisted_chunks
from outbox_core.engine.store.results_codec import RESULTS, result_key
from outbox_core.engine.store.transitions_codec import NOW, edge_filter, edge_update
from outbox_core.engine.telemetry.endings import count_cancelled
from outbox_core.engine.workflows.store.steps_codec import reply_key
from outbox_core.operations.tasks.store.retention import NeededTasks
from outbox_core.tasks.output.store.pages import OUTPUT, erase_output
from outbox_core.tasks.store.ended import DONE, ERASE, SCAN_S, chord_ids_of, of_tenant
from outbox_core.tasks.store.erased_codec import DONE_BUILT_IN, ERASED_MESSAGE, WITH_MESSAGE
from outbox_core.telemetry.store import forget_failures

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.places import Place
    from outbox_core.tasks.store.ended import Document

_SUCCESS = r'^\{"status": ?"SUCCESS"'
"""Matches a successful result in JSON. The store cannot read the output of other serializers."""

SENDING = timedelta(minutes=5)
"""A chunk that was written this recently may belong to another call that is about to be stored."""


class ErasingTasks(NeededTasks):
    """The methods for erasure."""

    def __init__(self, tenant: Tenant) -> None:
        super().__init__(tenant)
        self._meters = tenant.store.meters

    def erase(self, rows: Sequence[StoredEffect], transaction: Transaction) -> Sequence[StoredEffect]:
        """Erase those that have ended, with the copies of their data. Returns them as they were."""
        session = transaction.session
        query = {**self._with_ids(rows), "state": {"$in": [DONE, State.FAILED.value]}}
        with translated():
            ended = list(map(StoredEffect, self._effects.find(query, hint=BY_ID, session=session)))
            if not ended:
                return ended
            self.erase_output(ended)
            discarded = edge_filter(DISCARD, self._tenant, [row.effect_id for row in ended])
            discard = edge_update(DISCARD, TransitionValues(outcome=DISCARDED))
            self._effects.update_many(discarded, discard, hint=BY_ID, session=session)
            if failed := [row.document for row in ended if row.state == State.FAILED]:
                after_commit(transaction, partial(count_cancelled, self._meters, failed, estimated_now(self._database)))
            self._effects.update_many(query, [{"$set": ERASE}], hint=BY_ID, session=session)
            accumulators = self._erase_accumulated(ended, transaction)
            tasks = [*ended, *accumulators]
            chords = self._delete_chords(tasks, transaction)
            holders = [*(task.document for task in tasks), *chords]
            self._delete_results(ended, holders, transaction)
            self._delete_key_counters(ended, transaction)
            self._delete_chunks(holders, max(task.updated_at or EPOCH for task in tasks), transaction)
        return ended

    def erase_output(self, rows: Sequence[StoredEffect]) -> None:
        """Remove these tasks' output, also from the streams that they share. `erase` includes this."""
        tasks = [row for row in rows if row.tenant_id == self._tenant]
        if not tasks:
            return
        with translated():
            erase_output(self._database, tasks)
            # An erased task no longer names the stream that it has shared, so its pages are searched for.
            if task_ids := [task.task_id for task in tasks if task.is_erased and (task.members or task.place)]:
                pages = {**prefix_range(join_key(self._tenant, "")), "task_id": {"$in": task_ids}}
                with pymongo.timeout(SCAN_S):
                    self._database[OUTPUT].update_many(pages, {"$set": {"items": []}})

    def _erase_accumulated(self, rows: Sequence[StoredEffect], transaction: Transaction) -> list[StoredEffect]:
        """Erase the calls of `outbox.accumulate` that have copied these tasks' results, also through nested groups."""
        session = transaction.session
        erased: list[StoredEffect] = []
        while rows := self._accumulators(rows, transaction):
            self._effects.update_many(self._with_ids(rows), [{"$set": ERASE}], hint=BY_ID, session=session)
            erased += rows
        return erased

    def _delete_results(
        self, rows: Sequence[StoredEffect], holders: Sequence[Document], transaction: Transaction
    ) -> None:
        """Delete the tasks' values. A failure is also stored as the result of the tasks that would have followed."""
        own_keys = [result_key(row.task_id) for row in rows]
        unsuccessful = [one for one in holders if not one.get("succeeded") and one.get("outcome") != DELIVERED]
        later_keys = {result_key(task_id) for one in unsuccessful for task_id in stored_ids(one.get("related"))}
        copied_failures = {"_id": {"$in": list(later_keys)}, "value": {"$not": {"$regex": _SUCCESS}}}
        query = {
            "$or": [{"_id": {"$in": own_keys}}, copied_failures],
            "run": {"$regex": of_tenant(self._tenant) + "|^$"},
        }
        self._database[RESULTS].delete_many(query, session=transaction.session)
        if replies := [prefix_range(reply_key(row.effect_id, "")) for row in rows if row.has_received]:
            self._database[RESULTS].delete_many({"$or": replies}, session=transaction.session)

    def _delete_key_counters(self, rows: Sequence[StoredEffect], transaction: Transaction) -> None:
        """A counter begins again at the time in microseconds, so one that is behind that time is not needed."""
        if keys := [join_key(row.tenant_id, row.ordering_key) for row in rows if row.ordering_key]:
            query = {"_id": {"$in": keys}, "$expr": {"$lt": ["$last", {"$multiply": [{"$toLong": NOW}, 1000]}]}}
            self._database["ordering_keys"].delete_many(query, session=transaction.session)

    def _delete_chords(self, rows: Sequence[StoredEffect], transaction: Transaction) -> list[Document]:
        """Delete the chords with these tasks as members or bodies.

        Returns the deleted documents that refer to other data.
        """
        session = transaction.session
        tenant = {"tenant_id": self._tenant}
        body_ids = [row.task_id for row in rows]
        bodies = {**tenant, "related": {"$in": body_ids, "$exists": True}, "succeeded": True}
        ids = chord_ids_of(rows) | {one["chord_id"] for one in self._chords.find(bodies, ["chord_id"], session=session)}
        if not ids:
            return []
        query = {**tenant, "chord_id": {"$in": list(ids)}}
        referring = {**query, "$or": [{field: {"$exists": True}} for field in (CHUNKS, "related")]}
        found: list[Document] = list(
            self._chords.find(referring, [CHUNKS, "related", "succeeded"], hint="by_chord", session=session)
        )
        self._chords.delete_many(query, hint="by_chord", session=session)
        return found

    def _delete_chunks(self, holders: Sequence[Document], ended_at: datetime, transaction: Transaction) -> None:
        session = transaction.session
        ids = {one for holder in holders for one in stored_ids(holder.get(CHUNKS))}
        if not ids:
            return
        chunks = self._database[CHUNKS]
        sent_by = estimated_now(self._database) - SENDING
        # A chain's tasks share chunks. The last task to be erased may have ended before these wrote them again.
        own_writes = {
            "_id": {"$in": list(ids)},
            "check_at": {"$gt": sent_by + CHUNK_CHECK, "$lte": ended_at + CHUNK_CHECK},
        }
        chunks.update_many(own_writes, {"$set": {"check_at": sent_by - SENDING + CHUNK_CHECK}}, session=session)
        if unlisted := unlisted_chunks(self._database, ids, session):
            query = {"_id": {"$in": list(unlisted)}, "check_at": {"$lte": sent_by + CHUNK_CHECK}}
            chunks.delete_many(query, session=session)

    def give_places(self, places: Mapping[str, Place]) -> None:
        """Store the place of each of these effects that has none, so that its workflow leads to it."""
        ids_by_place = defaultdict(list)
        for effect_id, place in places.items():
            ids_by_place[place].append(effect_id)
        for place, effect_ids in ids_by_place.items():
            query = {"_id": {"$in": effect_ids}, "tenant_id": self._tenant, "place": None}
            with translated():
                self._effects.update_many(query, {"$set": place.fields()}, hint=BY_ID)

    def erase_own_tasks(self) -> None:
        """Erase the copies of signals, errors and calls in the outbox's own finished tasks. No result changes."""
        with UnlessIndexIsPending():
            for with_message in WITH_MESSAGE:
                self._erase_own_tasks(with_message, "built_in")
            return
        self._erase_own_tasks({"$or": WITH_MESSAGE}, "done")

    def _erase_own_tasks(self, with_message: Document, index: str) -> None:
        done = {"tenant_id": self._tenant, "kind": TASK, "erased": None, "$and": [DONE_BUILT_IN, with_message]}
        without_result = {**done, "bot_id": {"$regex": OWN_TASKS.pattern, "$ne": ACCUMULATE}}
        with_result = {**done, "bot_id": ACCUMULATE}
        with translated(), pymongo.timeout(SCAN_S):
            self._delete_held_calls(done, index)
            self._effects.update_many(without_result, [{"$set": ERASE}], hint=index)
            self._erase_messages(with_result, index)

    def _erase_messages(self, query: Document, index: str) -> None:
        """Erase the messages of done tasks, which contain the later calls of their chains. Their results stay."""
        erased = {"message": ERASED_MESSAGE}
        self._effects.update_many({**query, CHUNKS: {"$exists": False}}, {"$set": erased}, hint=index)
        for task in self._effects.find(query, ["result", CHUNKS], hint=index):
            result = stored_text(task, "result")
            result_chunks = [chunk_id for chunk_id in stored_ids(task.get(CHUNKS)) if chunk_id in result]
            update = {"$set": {**erased, CHUNKS: result_chunks}}
            self._effects.update_one({**query, "_id": task["_id"]}, update, hint=BY_ID)

    def forget_failures(self, effect_ids: Sequence[str]) -> None:
        """Remove these tasks from the recent failures that operators see."""
        own_ids = [effect_id for effect_id in effect_ids if split_key(effect_id)[0] == self._tenant]
        forget_failures(self._database, {"$in": own_ids})
