"""Count and delete everything that one tenant has in MongoDB."""

from __future__ import annotations

import re
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import ALL_TENANTS, OWN_TASKS, TASKS, task_key
from outbox_core.common.payload import stored_ids
from outbox_core.engine.limits.store.limiters_codec import OPERATED
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.revocations import ALREADY_CALLED
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, STATE_INDEX
from outbox_core.engine.store.effects_codec import AUDIT, EFFECTS, REVOCATIONS, RUNS, revocations_filter
from outbox_core.engine.store.results_codec import RESULTS, result_key
from outbox_core.engine.workflows.ending import FORGET_RESULTS
from outbox_core.engine.workflows.store.chords_mongo import CHORDS
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.operations.events.store.search import WITHOUT_CONTENT
from outbox_core.schema.steps import STEPS
from outbox_core.tasks.output.store.pages import OUTPUT
from outbox_core.tasks.store.ended import SCAN_S, of_tenant
from outbox_core.telemetry.store import forget_failures

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant

_SOURCES = ("schedules", "trigger_subscriptions", "lifecycle_consumer_cursors", "board_events", "lifecycle_outbox")
"""The collections from which new work comes."""

_COUNTERS = ("event_sequences", "trigger_cursors", "lifecycle_sequences")
_OWN = sorted({one.name for step in STEPS for one in step.collections if one.of_tenant})
_PAGE = 1_000
_STILL_FORGETTING = {"bot_id": FORGET_RESULTS, "state": {"$ne": State.DONE.value}}


def naming(tenant_id: str) -> str:
    """Return the pattern of a text that names a tenant or one of its keys."""
    name = re.escape(tenant_id)
    return rf"^{name}($|[ /|])|tenant {name}($|[ :,;])|[ |]{name}\|"


class MongoTenantData:
    """Counts and deletes everything that one tenant has. Every call can be repeated, and may raise TransientError."""

    def __init__(self, tenant: Tenant) -> None:
        self._database = tenant.database.with_options(codec_options=TOLERANT)
        self._tenant = tenant.tenant_id

    @cached_property
    def _filters(self) -> dict[str, Mapping[str, Any]]:
        """The filter for the tenant's documents in each collection."""
        tenant_id = self._tenant
        own = {"tenant_id": tenant_id}
        keys = prefix_range(f"{tenant_id}|")
        has_ended = [
            {"state": {"$nin": [state.value for state in UNFINISHED]}},
            {"bot_id": {"$regex": OWN_TASKS.pattern}},
        ]
        by_text = [{field: {"$regex": naming(tenant_id)}} for field in ("subject", "text")]
        by_target = [{"target.tenant_id": tenant_id}, {"target.id": {"$regex": of_tenant(tenant_id)}}]
        return {
            **dict.fromkeys([*_SOURCES, *_OWN, "pauses"], own),
            **{name: {"_id": tenant_id} for name in (*_COUNTERS, "tenant_slots")},
            **dict.fromkeys((RUNS, REVOCATIONS, OUTPUT, "rule_sets", "ordering_keys"), keys),
            "limiters": {"$or": [keys, prefix_range(f"{OPERATED}{tenant_id}|")]},
            EFFECTS: {**keys, "$or": has_ended, "$nor": [_STILL_FORGETTING]},
            "schedules": {"$or": [own, {"tenant_id": TASKS, "tenant": tenant_id}]},
            RESULTS: {"$or": [own, {"run": {"$regex": of_tenant(tenant_id)}}]},
            "alarms": {"$or": [*by_text, *by_target]},
        }

    def unfinished(self) -> int:
        """Count the unfinished effects, and the failed ones with undos. Of the own tasks, only undos count."""
        undo = {"bot_id": UNDO}
        unfinished = [{"bot_id": {"$not": {"$regex": OWN_TASKS.pattern}}}, undo]
        counted = {**dict.fromkeys(UNFINISHED, unfinished), State.FAILED: [{"has_undo": True}, undo]}
        count = self._database[EFFECTS].count_documents
        with translated(), pymongo.timeout(SCAN_S):
            return sum(
                count({"tenant_id": self._tenant, "state": state.value, "$or": kinds}, hint=STATE_INDEX[state])
                for state, kinds in counted.items()
            )

    def has_open_chord(self) -> bool:
        """Return whether a chord waits for a member."""
        with translated():
            query = {"tenant_id": self._tenant, "waiting": True}
            return self._database[CHORDS].find_one(query, ["_id"], hint="waiting") is not None

    def counts(self) -> dict[str, int]:
        """Return the number of documents to delete in each collection."""
        with translated(), pymongo.timeout(SCAN_S):
            return {name: self._database[name].count_documents(query) for name, query in self._filters.items()}

    def require_privilege(self) -> None:
        """Raise AccessDeniedError unless the user may delete from every collection. Changes nothing."""
        with translated():
            for name in self._filters:
                self._database[name].delete_many({"_id": {"$in": []}})

    def effects(self) -> Iterator[Sequence[StoredEffect]]:
        """Yield the effects in pages, without their arguments and results."""
        keys = prefix_range(f"{self._tenant}|")["_id"]
        while True:
            query = {"_id": keys, "tenant_id": self._tenant}
            with translated():
                page = list(self._database[EFFECTS].find(query, WITHOUT_CONTENT, hint=BY_ID, sort=BY_ID, limit=_PAGE))
            if not page:
                return
            yield list(map(StoredEffect, page))
            keys = {"$gt": page[-1]["_id"], "$lt": keys["$lt"]}

    def delete_sources(self) -> Iterator[int]:
        """Delete what new work comes from, such as schedules and events, and yield the size of each page."""
        for name in _SOURCES:
            yield from self._delete(name)

    def delete_records(self) -> Iterator[int]:
        """Delete the other documents, except counters and unfinished work, and yield the size of each page."""
        for name in self._filters:
            if name not in (*_SOURCES, *_COUNTERS):
                yield from self._delete(name)

    def _delete(self, name: str) -> Iterator[int]:
        """Delete the tenant's documents in a collection, and yield the size of each page."""
        collection = self._database[name]
        query = self._filters[name]
        with collection.find(query, ["event_id", "related"], batch_size=_PAGE) as found:
            while True:
                with translated(), pymongo.timeout(SCAN_S):
                    page = list(islice(found, _PAGE))
                    if not page:
                        return
                    if name in {EFFECTS, CHORDS}:
                        self._delete_by_task_id(page)
                    deleted = collection.delete_many({**query, "_id": {"$in": [one["_id"] for one in page]}})
                yield deleted.deleted_count

    def _delete_by_task_id(self, page: Sequence[Mapping[str, Any]]) -> None:
        """Delete the results and revocations that have no tenant, unless another tenant has a task with their id."""
        ids = {one for row in page for one in stored_ids([row.get("event_id"), *stored_ids(row.get("related"))])}
        shared = {"kind": TASK, "event_id": {"$in": list(ids)}, "tenant_id": {"$ne": self._tenant}}
        ids.difference_update(
            one["event_id"] for one in self._database[EFFECTS].find(shared, ["event_id"], hint="by_task_id")
        )
        keys = [key for one in ids for key in (result_key(one), f"celery-taskset-meta-{one}")]
        self._database[RESULTS].delete_many({"_id": {"$in": keys}})
        revoked = (task_key(scope, one) for scope in (ALL_TENANTS, ALREADY_CALLED) for one in ids)
        self._database[REVOCATIONS].delete_many(revocations_filter(revoked))

    def delete_mentions(self) -> None:
        """Remove the tenant from the documents that all tenants share."""
        own = {"$regex": of_tenant(self._tenant)}
        forget_failures(self._database, own)
        entries = {"permits": {"effect_id": own}, "tickets": {"holder": own}, "places": {"tenant": self._tenant}}
        with translated(), pymongo.timeout(SCAN_S):
            for field, entry in entries.items():
                self._database["limiters"].update_many({field: {"$elemMatch": entry}}, {"$pull": {field: entry}})
            self._database["limiters"].update_many({"last_tenant": self._tenant}, {"$unset": {"last_tenant": ""}})

    def delete_counters(self, transaction: Transaction) -> None:
        """Delete the sequence numbers together with whatever has used one meanwhile, so that they can begin again."""
        with translated():
            for name in (
                *_COUNTERS,
                "board_events",
                "drain_journal",
                "lifecycle_outbox",
                "lifecycle_consumer_cursors",
                AUDIT,
            ):
                self._database[name].delete_many(self._filters[name], session=transaction.session)
