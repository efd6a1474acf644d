"""The writes that make a restored backup safe to run. No worker may be running. Each can be repeated."""

from __future__ import annotations

from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import UpdateOne

from outbox_core.common.ids import is_id, join_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.effects.model import RESTORED
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import QUARANTINE, UNFINISHED, State
from outbox_core.lifecycle.consumers import LetterState
from outbox_core.stores.mongo.audit import AUDIT, audit_document
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.clock import server_now
from outbox_core.stores.mongo.effects.rows import STATE_INDEX
from outbox_core.stores.mongo.effects.transitions import edge_filter, edge_update
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.lifecycle.rows import LETTERS
from outbox_core.telemetry.metrics import sequence_or_zero

if TYPE_CHECKING:
    from pymongo.database import Database

    from outbox_core.effects.dead_letters import OperatorRequest

_SCAN_S = 86_400
_CODE = "database:restored"
_ERROR = "it was unfinished in a restored backup, and may have run since"
_COUNTERS = {
    ("event_sequences", "last_seq"): {
        "board_events": "seq",
        "trigger_cursors": "seq",
        "trigger_subscriptions": "from_seq",
    },
    ("lifecycle_sequences", "last_sequence"): {
        "lifecycle_outbox": "sequence",
        "lifecycle_consumer_cursors": "last_acked_sequence",
    },
}
"""Each counter, and the fields that hold numbers which it has issued."""


class MongoRestore:
    """Implements restoring.RestoreWriter."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database.with_options(codec_options=TOLERANT)

    def tenants(self) -> list[str]:
        """See the protocol."""
        names = {"trigger_effects", *(name for (counter, _), users in _COUNTERS.items() for name in (counter, *users))}
        with translated(), pymongo.timeout(_SCAN_S):
            groups = (
                one for name in names for one in self._database[name].aggregate([{"$group": {"_id": "$tenant_id"}}])
            )
            return sorted({one["_id"] for one in groups if is_id(one["_id"])})

    def lift_counters(self, tenant_id: str) -> int:
        """See the protocol."""
        database, lifted = self._database, 0
        with translated():
            for (counter, field), users in _COUNTERS.items():
                if highest := max(self._highest(tenant_id, *user) for user in users.items()):
                    update = {"$max": {field: highest}, "$setOnInsert": {"tenant_id": tenant_id}}
                    result = database[counter].update_one({"_id": tenant_id}, update, upsert=True)
                    lifted += bool(result.modified_count or result.upserted_id)
            free = {"$set": {"tenant_id": tenant_id, "drain": []}}
            database["trigger_cursors"].update_one({"_id": tenant_id}, free, upsert=True)
        return lifted

    def _highest(self, tenant_id: str, collection: str, field: str) -> int:
        query = {"_id" if collection == "trigger_cursors" else "tenant_id": tenant_id, field: {"$gt": 0}}
        return sequence_or_zero((self._database[collection].find_one(query, sort=[(field, -1)]) or {}).get(field))

    def quarantine(self, tenant_id: str, request: OperatorRequest) -> int:
        """See the protocol. Dead letters are replayed by time, so each gets its own, in the order of its key."""
        rows, now = self._database["trigger_effects"], server_now(self._database)
        update = edge_update(QUARANTINE, TransitionValues(error=_ERROR, error_class=RESTORED))
        due = {"$cond": [{"$eq": ["$state", State.CLAIMED.value]}, "$due_at", "$not_before"]}
        # A second claim checks for a finished run record.
        before = {"$set": {"not_before": due, "claims": {"$max": ["$claims", 1]}}}
        queries = {one: {"tenant_id": tenant_id, "state": one.value, "revoked": {"$ne": True}} for one in UNFINISHED}
        with translated(), pymongo.timeout(_SCAN_S):
            total = sum(rows.count_documents(query, hint=STATE_INDEX[state]) for state, query in queries.items())
            key, detail = join_key(_CODE, request.operation), {"effects": total}
            self._database[AUDIT].insert_one(
                audit_document(
                    tenant_id,
                    key=key,
                    code=_CODE,
                    subject=tenant_id,
                    at=now,
                    by=request.by,
                    why=request.why,
                    detail=detail,
                )
            )
            replaying = {"tenant_id": tenant_id, "state": LetterState.REPLAYING.value}
            self._database[LETTERS].update_many(replaying, {"$set": {"state": LetterState.UNRESOLVED.value}})
            ids = (
                row["_id"]
                for state, query in queries.items()
                for row in rows.find(query, ["_id"], hint="ordered" if state is State.BLOCKED else STATE_INDEX[state])
            )
            writes = (
                UpdateOne(
                    edge_filter(QUARANTINE, tenant_id, [effect_id]),
                    [before, *update, {"$set": {"updated_at": now + timedelta(milliseconds=offset)}}],
                    hint={"_id": 1},
                )
                for offset, effect_id in enumerate(ids, -total)
            )
            while batch := list(islice(writes, MAX_COMMAND_ROWS)):
                rows.bulk_write(batch)
        return total
