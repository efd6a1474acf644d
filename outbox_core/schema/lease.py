"""The lease that lets one process at a time change the schema."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from pymongo import ReturnDocument
from pymongo.errors import PyMongoError
from pymongo.write_concern import WriteConcern

from outbox_core.common.system import SystemClock, SystemEntropy
from outbox_core.engine.store.transitions_codec import NOW

if TYPE_CHECKING:
    from pymongo.database import Database

LEASE_S = 5
_RENEWAL_S = 1.0
_ID = "lease"
_clock = SystemClock()


class SchemaLease:
    """A document in schema_versions, which exists while a process applies steps.

    Without it, the requests of many starting workers for a lock would overlap, and writes would always wait behind one.
    The steps are safe to apply concurrently, so the lease needs no majority, and a process that loses it continues.
    """

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._versions = database.get_collection("schema_versions", write_concern=WriteConcern(w=1))
        self._own = {"token": SystemEntropy().token(), "process": f"{socket.gethostname()}:{os.getpid()}"}
        self._taken_at: float | None = None
        self.holder = ""
        """The host and process id of the holder at the last attempt."""

    def take(self) -> bool:
        """Take or extend the lease, and return whether this process has it."""
        is_before_clock_step = {"$gt": ["$until", {"$add": [NOW, 2 * LEASE_S * 1_000]}]}
        is_available = {
            "$or": [{"$eq": ["$token", self._own["token"]]}, {"$lt": ["$until", NOW]}, is_before_clock_step]
        }
        own = {"$mergeObjects": [{"$literal": {"_id": _ID, **self._own}}, {"until": {"$add": [NOW, LEASE_S * 1_000]}}]}
        update = [{"$replaceWith": {"$cond": [is_available, own, "$$ROOT"]}}]
        lease = self._versions.find_one_and_update(
            {"_id": _ID}, update, upsert=True, return_document=ReturnDocument.AFTER
        )
        self.holder = str(lease.get("process")) if lease else ""
        is_own = bool(lease and lease.get("token") == self._own["token"])
        self._taken_at = _clock.monotonic() if is_own else None
        return is_own

    def renew(self) -> None:
        """Extend the lease if this process has it and a renewal is due."""
        if self._taken_at is not None and _clock.monotonic() - self._taken_at >= _RENEWAL_S:
            self.take()

    def release(self) -> None:
        """Give up the lease. If that fails, it expires."""
        if self._taken_at is not None:
            with suppress(PyMongoError):
                self._versions.delete_one({"_id": _ID, "token": self._own["token"]})
