"""A tenant's effect store on MongoDB, and the creation of its effects and tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import require_own, split_key, task_key
from outbox_core.common.payload import json_bytes
from outbox_core.effects.model import Revoked
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.errors import InvalidInputError, RowsRefusedError, UnstorableRowError
from outbox_core.stores.codec.effects import EFFECTS, effect_document, task_document
from outbox_core.stores.codec.transitions import REVOKE
from outbox_core.stores.effects import BY_ID
from outbox_core.stores.mongo.client import TOLERANT, database_of, estimated_now
from outbox_core.stores.mongo.effects.claiming import Claiming
from outbox_core.stores.mongo.effects.operations import Operations
from outbox_core.stores.mongo.effects.ordering import Ordering, task_positions
from outbox_core.stores.mongo.effects.settling import Settling
from outbox_core.stores.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.stores.mongo.inserts import insert_all, insert_in_order
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from pymongo.client_session import ClientSession

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.model import NewEffect, NewTask


class MongoEffectStore(Claiming, Settling, Ordering, Operations):
    """An `EffectStore` for one tenant, or an `EffectWriter` for several."""

    def enqueue(self, tasks: Sequence[NewTask], transaction: Transaction | None = None) -> datetime:
        for tenant_id in {task.tenant_id for task in tasks}.difference(self._others):
            require_own(self._tenant, tenant_id, "a task")
        if transaction is not None and transaction.session is None:
            raise InvalidInputError("a task on MongoDB cannot join an in-memory transaction; use OutboxTest(app=app)")
        now = estimated_now(self._database)
        size = self._limits.command_rows
        for start in range(0, len(tasks), size):
            self._insert_tasks(tasks[start : start + size], now, session_of(transaction))
        return now

    def _insert_tasks(self, tasks: Sequence[NewTask], now: datetime, session: ClientSession | None) -> None:
        effects = self._effects if session is None else database_of(session.client, self._database.name)[EFFECTS]
        keys = [key for task in tasks for key in task.revocation_keys()]
        with translated():
            revocations = self._database["revocations"].distinct("_id", {"_id": {"$in": keys}}) if keys else ()
        positions = task_positions(effects.database, tasks, session)
        documents = [task_document(task, now, revocations, at) for task, at in zip(tasks, positions, strict=True)]
        if session is not None and any(task.may_exist for task in tasks):
            # A duplicate key would abort the transaction.
            writes = [
                UpdateOne({"_id": one["_id"], "tenant_id": one["tenant_id"]}, {"$setOnInsert": one}, upsert=True)
                for one in documents
            ]
            with translated():
                effects.bulk_write(writes, session=session)
            return
        if session is None and any(positions):
            rejections = insert_in_order(effects, documents)
        else:
            rejections = insert_all(effects, documents, session)
        for rejection in rejections:
            if rejection.code != DUPLICATE_KEY:
                raise InvalidInputError(f"task {tasks[rejection.index].task_id} cannot be stored: {rejection.reason}")

    def revoke(self, task_ids: Sequence[str]) -> Sequence[Revoked]:
        keys = [task_key(tenant, task_id) for tenant in (self._tenant, *self._others) for task_id in task_ids]
        unfinished = [state.value for state in UNFINISHED]
        query: dict[str, Any] = {"_id": {"$in": keys}, "tenant_id": self._tenants, "state": {"$in": unfinished}}
        effects = self._effects.with_options(codec_options=TOLERANT)
        with translated():
            found = list(effects.find(query, {"tenant_id": 1, "state": 1, "queue": 1}).hint(BY_ID))
            if found:
                effects.update_many(query, REVOKE, hint=BY_ID)
        return [
            Revoked(one["tenant_id"], split_key(one["_id"])[-1], one.get("queue") or "", one["state"] == State.CLAIMED)
            for one in found
        ]

    def check(self, effect: NewEffect) -> None:
        require_own(self._tenant, effect.tenant_id, "an effect")
        try:
            if effect.attributes is not None:
                effect.attributes.require_storable("the set of event attributes")
            if effect.trace:
                json_bytes(dict(effect.trace), "the trace")
        except InvalidInputError as error:
            raise UnstorableRowError(str(error)) from error

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        for effect in effects:
            if effect.tenant_id not in self._others:
                require_own(self._tenant, effect.tenant_id, "an effect")
        inserted: set[str] = set()
        refused: dict[str, str] = {}
        stopped: set[str] = set()
        ordered = any(effect.placement and effect.placement.key for effect in effects)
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
