"""Find the expiring leases of all tenants on MongoDB, and record which runs a worker ends when it cannot renew them.

The writes that renew and reclaim leases are in `reclaiming.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bson import ObjectId

from outbox_core.engine.model.leases import MAX_OVERDUE
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.leases_codec import ENDS, decode_leases
from outbox_core.engine.store.transitions_codec import FIRST_DATE, NOW
from outbox_core.engine.store.workers_codec import WORKERS

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from pymongo.database import Database

    from outbox_core.engine.model.leases import Ends, Lease


class MongoLeases:
    """The store's methods for the leases of all tenants. Each may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        self._effects = database.get_collection(EFFECTS, codec_options=TOLERANT, read_concern=LOCAL)

    def overdue(self, within: timedelta) -> Sequence[Lease]:
        """Return up to MAX_OVERDUE leases that have ended or will end `within` this time.

        It is one command, which reads no other effects. It sees renewals that are not on a majority yet.
        """
        horizon = {"$add": [NOW, int(within.total_seconds() * 1000)]}
        query = {
            "state": State.CLAIMED.value,
            "not_before": {"$gte": FIRST_DATE},
            "$expr": {"$lte": ["$not_before", horizon]},
        }
        fields = {"tenant_id": 1, "claim_id": 1, "claimed_by": 1, "not_before": 1, "now": NOW}
        with translated():
            found = self._effects.find(query, fields).hint("due")
            return decode_leases(found.limit(MAX_OVERDUE).batch_size(MAX_OVERDUE + 1))

    def check_writes(self) -> None:
        """Check that MongoDB accepts writes, by changing one small document and waiting until a majority has it."""
        with translated():
            self._database["ticks"].update_one({"_id": "write_check"}, {"$set": {"write": ObjectId()}}, upsert=True)

    def record_ends(self, worker: str, ends: Ends) -> None:
        """Record which runs a worker ends when it cannot renew them, so that reclaiming their effects uses no attempt.

        A worker that has lost its connection looks the same as one that the effect has killed. Each effect is therefore
        spared at most MAX_EFFECT_ATTEMPTS times.
        """
        # With `seen_at`, the document expires even if the worker never reports.
        update = [{"$set": {ENDS: ends.value, "seen_at": {"$ifNull": ["$seen_at", NOW]}}}]
        with translated():
            self._database[WORKERS].update_one({"_id": worker}, update, upsert=True)
