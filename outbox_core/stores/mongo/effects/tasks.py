"""Storing and revoking the calls of durable tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import require_own, split_key, task_key
from outbox_core.effects.model import Revoked
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.errors import InvalidInputError
from outbox_core.stores.mongo.client import TOLERANT, database_of
from outbox_core.stores.mongo.clock import estimated_now
from outbox_core.stores.mongo.effects.ordering import task_positions
from outbox_core.stores.mongo.effects.rows import BY_ID, EffectRows
from outbox_core.stores.mongo.effects.transitions import NOW
from outbox_core.stores.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.stores.mongo.inserts import insert_all, insert_in_order
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from pymongo.client_session import ClientSession

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.model import NewTask


class TaskRows(EffectRows):
    """Enqueues and revokes tasks."""

    def enqueue(self, tasks: Sequence[NewTask], transaction: Transaction | None = None) -> datetime:
        for tenant_id in {task.tenant_id for task in tasks}.difference(self._others):
            require_own(self._tenant, tenant_id, "a task")
        if transaction is not None and transaction.session is None:
            raise InvalidInputError("a task on MongoDB cannot join an in-memory transaction; use OutboxTest(app=app)")
        now, size = estimated_now(self._rows.database), self._limits.command_rows
        for start in range(0, len(tasks), size):
            self._insert_tasks(tasks[start : start + size], now, session_of(transaction))
        return now

    def _insert_tasks(self, tasks: Sequence[NewTask], now: datetime, session: ClientSession | None) -> None:
        rows = self._rows if session is None else database_of(session.client, self._rows.database.name)[self._rows.name]
        keys = [key for task in tasks for key in task.revocation_keys()]
        with translated():
            revocations = self._rows.database["revocations"].distinct("_id", {"_id": {"$in": keys}}) if keys else ()
        positions = task_positions(rows.database, tasks, session)
        documents = [task.document(now, revocations, at) for task, at in zip(tasks, positions, strict=True)]
        if session is not None and any(task.may_exist for task in tasks):
            # A duplicate key would abort the transaction.
            writes = [
                UpdateOne({"_id": one["_id"], "tenant_id": one["tenant_id"]}, {"$setOnInsert": one}, upsert=True)
                for one in documents
            ]
            with translated():
                rows.bulk_write(writes, session=session)
            return
        ordered = session is None and any(positions)
        for rejection in insert_in_order(rows, documents) if ordered else insert_all(rows, documents, session):
            if rejection.code != DUPLICATE_KEY:
                raise InvalidInputError(f"task {tasks[rejection.index].task_id} cannot be stored: {rejection.reason}")

    def revoke(self, task_ids: Sequence[str]) -> Sequence[Revoked]:
        keys = [task_key(tenant, task_id) for tenant in (self._tenant, *self._others) for task_id in task_ids]
        states = [state.value for state in UNFINISHED]
        query: dict[str, Any] = {"_id": {"$in": keys}, "tenant_id": self._tenants, "state": {"$in": states}}
        due = {"$cond": [{"$eq": ["$state", State.CLAIMED.value]}, "$not_before", {"$min": ["$not_before", NOW]}]}
        rows = self._rows.with_options(codec_options=TOLERANT)
        with translated():
            found = list(rows.find(query, {"tenant_id": 1, "state": 1, "queue": 1}).hint(BY_ID))
            if found:
                rows.update_many(query, [{"$set": {"revoked": True, "not_before": due}}], hint=BY_ID)
        return [
            Revoked(row["tenant_id"], split_key(row["_id"])[-1], row.get("queue") or "", row["state"] == State.CLAIMED)
            for row in found
        ]
