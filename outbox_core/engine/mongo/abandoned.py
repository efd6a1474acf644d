"""Abort the transactions of workers that have died or lost their connection.

MongoDB would keep them for 60 to 90 s, and with them the locks on documents that other work needs. A worker's clients
name its main process when they connect, and MongoDB shows that name with each of their transactions.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from pymongo.driver_info import DriverInfo

from outbox_core.engine.model.revocations import LONGEST_TRANSACTION
from outbox_core.engine.model.workers import PEER_FOR, RECORD_INTERVAL, SILENT_AFTER
from outbox_core.engine.mongo.client import LOCAL, server_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.workers import WORKERS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pymongo.database import Database

_LAST_ACTIVE = RECORD_INTERVAL + timedelta(seconds=2)
"""A transaction that began longer than this after a worker's last report is of a successor with its host and pid."""

_OWN_USERS_IDLE_TRANSACTIONS: list[dict[str, Any]] = [
    {"$currentOp": {"allUsers": False, "idleSessions": True}},
    {"$match": {"type": "idleSession", "transaction": {"$exists": True}}},
]


def driver_info(db_name: str, process: str, *, runs_tasks: bool = False) -> DriverInfo:
    """Return what the clients of a worker say of themselves. `process` is its id without the last part.

    If that process `runs_tasks`, one of them can delay its reports. Their transactions then last as long as a lease.
    """
    return DriverInfo(name="outbox", platform=_label(db_name, process, runs_tasks=runs_tasks))


def _label(db_name: str, process: str, *, runs_tasks: bool) -> str:
    return f"{'pool' if runs_tasks else 'worker'} {process} of {db_name}"


def abort_abandoned(database: Database[dict[str, Any]]) -> int:
    """Abort the idle transactions of the workers whose reports are overdue, and return their number.

    On a replica set, this needs no privilege, and covers the workers that have the same user.
    """
    silences = _silences(database)
    if not silences:
        return 0
    admin = database.client.get_database("admin", codec_options=database.codec_options, read_concern=LOCAL)
    with translated():
        idle = admin.aggregate(_OWN_USERS_IDLE_TRANSACTIONS)
        session_ids = {one["lsid"]["id"] for one in idle if _is_abandoned(one, silences)}
        if session_ids:
            admin.command("killSessions", [{"id": session_id} for session_id in session_ids])
    return len(session_ids)


def _silences(database: Database[dict[str, Any]]) -> dict[str, timedelta]:
    """Return the time since the last report of each worker that is overdue, by its label."""
    now = server_now(database)
    overdue = {"seen_at": {"$gt": now - LONGEST_TRANSACTION, "$lte": now - PEER_FOR}, "stopped": {"$ne": True}}
    workers = database.get_collection(WORKERS, read_concern=LOCAL)
    with translated():
        found = list(workers.find(overdue, ["seen_at"], sort=[("seen_at", 1)]))
    silences = {}
    for worker in found:
        process = str(worker["_id"]).rpartition(":")[0]
        silence = now - worker["seen_at"]
        silences[_label(database.name, process, runs_tasks=False)] = silence
        if silence >= SILENT_AFTER:
            silences[_label(database.name, process, runs_tasks=True)] = silence
    return silences


def _is_abandoned(operation: Mapping[str, Any], silences: Mapping[str, timedelta]) -> bool:
    label = str(operation.get("clientMetadata", {}).get("platform", "")).rpartition("|")[2]
    open_for = timedelta(microseconds=operation["transaction"].get("timeOpenMicros", 0))
    return label in silences and silences[label] - open_for <= _LAST_ACTIVE
