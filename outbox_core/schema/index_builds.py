"""Observe index builds, and end the transactions that make writes wait behind one.

A build asks for its collection's lock again at its end. That request waits for every open transaction on the
collection, and all later writes wait behind it. In MongoDB 6.0 to 8.0 it cannot be withdrawn: `maxTimeMS`, `killOp` and
`dropIndexes` all abort the build, and the abort needs the same lock. Only the end of the transaction frees the writes.

MongoDB 8.3 instead repeats a request of about 10 ms without a pause. Plain writes pass, but many new transactions are
refused. The others can overlap, so that the build never gets its lock.
"""

from __future__ import annotations

import re
from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

import pymongo
from bson import Binary
from pymongo.errors import OperationFailure, PyMongoError
from pymongo.write_concern import WriteConcern

from outbox_core.common.system import SystemClock
from outbox_core.engine.mongo.client import LOCAL, is_stand_in
from outbox_core.engine.mongo.errors import is_lock_timeout

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from pymongo.database import Database

STALL_S = 0.7
"""How long writes wait behind a build before the transactions ahead of it are aborted."""

IDLE_S = 0.1
"""A transaction is aborted only after it has run no command for this long.

A running command would fail with Interrupted, which `with_transaction` does not retry.
"""

QUORUM = "majority"
"""The members that must finish a build. MongoDB's default is all of them, so one that is down would stop it."""

_WAITING = "waiting for its lock or for a majority of the members to finish"
_NO_SUCH_COLLECTION = 26
_TRIAL_TRANSACTIONS = 5
_EXCLUDING_WRITES = frozenset({"S", "X"})
_SESSION_ID = re.compile(r"lsid: .*?([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})")

_clock = SystemClock()


class Indexes(NamedTuple):
    """The names of a collection's indexes."""

    ready: frozenset[str]
    building: frozenset[str]


class Aborted(NamedTuple):
    """A transaction that was aborted."""

    client: str
    """Its address and application name."""

    open_s: float


class Phase(NamedTuple):
    """What a build is doing."""

    text: str
    may_wait: bool
    """False if it is known to be reading or sorting."""


def read_indexes(database: Database[dict[str, Any]], collection: str) -> Indexes:
    """Return the indexes that queries can use, and those that are still being built."""
    if is_stand_in(database):
        return Indexes(frozenset(index["name"] for index in database[collection].list_indexes()), frozenset())
    try:
        found = database.command("listIndexes", collection, includeBuildUUIDs=True)["cursor"]["firstBatch"]
    except OperationFailure as error:
        if error.code != _NO_SUCH_COLLECTION:
            raise
        found = []
    ready = frozenset(index["name"] for index in found if "buildUUID" not in index)
    building = frozenset(index["spec"]["name"] for index in found if "buildUUID" in index)
    return Indexes(ready, building)


def lower_quorum(database: Database[dict[str, Any]], collection: str, names: Sequence[str]) -> None:
    """Let a build that an earlier release started finish on a majority. The build may have ended meanwhile."""
    with suppress(OperationFailure):
        database.command("setIndexCommitQuorum", collection, indexNames=list(names), commitQuorum=QUORUM)


def are_writes_stalled(database: Database[dict[str, Any]], collection: str) -> bool:
    """Return whether a write that matches nothing waits for STALL_S."""
    unreplicated = database.get_collection(collection, write_concern=WriteConcern(w=1))
    try:
        with pymongo.timeout(STALL_S):
            unreplicated.update_many({"_id": {"$in": []}}, {"$unset": {"unused": ""}})
    except PyMongoError as error:
        if not error.timeout:
            raise
        return True
    return False


def are_transactions_refused(database: Database[dict[str, Any]], collection: str) -> bool:
    """Return whether requests for the collection's lock make transactions fail, both now and after STALL_S."""
    if is_stand_in(database) or not _is_any_transaction_refused(database, collection):
        return False
    _clock.sleep(STALL_S)
    return _is_any_transaction_refused(database, collection)


def _is_any_transaction_refused(database: Database[dict[str, Any]], collection: str) -> bool:
    try:
        for _ in range(_TRIAL_TRANSACTIONS):
            with database.client.start_session() as session:  # Its end aborts the transaction.
                session.start_transaction(read_concern=LOCAL, write_concern=WriteConcern(w=1))
                database[collection].find_one({"_id": None}, session=session)
    except PyMongoError as error:  # The caller's other commands report an outage.
        return is_lock_timeout(error)
    return False


def abort_blockers(database: Database[dict[str, Any]], collection: str) -> list[Aborted]:
    """Abort the idle transactions that have held the collection's lock for STALL_S while a request for it waits.

    Only `lockInfo` says which collection a transaction has locked, so nothing is aborted without it. Raises
    OperationFailure if the user or the server does not allow one of the commands.
    """
    sessions = list(_blocking_sessions(database, collection))
    if not sessions:
        return []
    earlier = _idle_transactions(database, sessions)
    if not earlier:
        return []
    _clock.sleep(IDLE_S)
    idle = [one for key, one in _idle_transactions(database, sessions).items() if key in earlier]
    old = [one for one in idle if one["transaction"]["timeOpenMicros"] >= STALL_S * 1e6]
    if old:
        patterns = [{"lsid": {"id": one["lsid"]["id"], "uid": one["lsid"]["uid"]}} for one in old]
        database.client.admin.command("killAllSessionsByPattern", patterns)
    return [Aborted(_client_of(one), one["transaction"]["timeOpenMicros"] / 1e6) for one in old]


def _idle_transactions(database: Database[dict[str, Any]], sessions: Sequence[Binary]) -> dict[str, dict[str, Any]]:
    """Return the sessions' transactions that run no command. Each command that one runs changes its key."""
    by_session = defaultdict(list)  # A router lists a transaction once for each shard.
    for operation in _operations(database, {"lsid.id": {"$in": list(sessions)}, "transaction": {"$exists": True}}):
        by_session[str(operation["lsid"]["id"])].append(operation)
    return {
        f"{session} {sum(one['transaction'].get('timeActiveMicros', 0) for one in parts)}": parts[0]
        for session, parts in by_session.items()
        if not any(one.get("active") for one in parts)
    }


def _client_of(operation: Mapping[str, Any]) -> str:
    return f"{operation.get('client') or operation.get('client_s', '')} {operation.get('appName', '')}".strip()


def _blocking_sessions(database: Database[dict[str, Any]], collection: str) -> Iterator[Binary]:
    reply = database.client.admin.command("lockInfo")
    servers = reply["raw"].values() if "raw" in reply else [reply]  # A router answers for each shard.
    locks = [lock for server in servers for lock in server.get("lockInfo", ())]
    for lock in locks:
        is_of_collection = lock["resourceId"].endswith(f" {database.name}.{collection}}}")
        is_wanted = any(request["mode"] in _EXCLUDING_WRITES for request in lock["pending"])
        if not (is_of_collection and is_wanted):
            continue
        for holder in lock["granted"]:
            if found := _SESSION_ID.search(holder.get("debugInfo", "")):
                yield Binary.from_uuid(UUID(found[1]))


def open_transactions(database: Database[dict[str, Any]], for_s: float) -> frozenset[str]:
    """Identify the cluster's transactions that have been open for this long. Returns none if the user may not ask."""
    try:
        operations = _operations(database, {"transaction.timeOpenMicros": {"$gte": for_s * 1e6}})
    except OperationFailure:
        return frozenset()
    return frozenset(f"{one.get('lsid')} {one['transaction'].get('startWallClockTime')}" for one in operations)


def read_phase(database: Database[dict[str, Any]], collection: str) -> Phase:
    """Return what a build is doing, as far as the user may see."""
    try:
        operations = _operations(database, {"ns": f"{database.name}.{collection}", "command.createIndexes": collection})
    except OperationFailure:
        return Phase(f"reading the collection, or {_WAITING}", may_wait=True)
    for operation in operations:
        progress = operation.get("progress")
        if progress and progress["done"] < progress["total"]:
            activity = operation.get("msg", "").removeprefix("Index Build: ").partition(" Index Build")[0]
            return Phase(f"{activity.partition(':')[0]}, {progress['done'] / progress['total']:.0%}", may_wait=False)
    return Phase(_WAITING, may_wait=True)


def unreachable_members(database: Database[dict[str, Any]]) -> list[str]:
    """Return the addresses of the members that do not answer this client."""
    servers = database.client.topology_description.server_descriptions()
    return sorted(f"{host}:{port}" for (host, port), server in servers.items() if server.error)


def _operations(database: Database[dict[str, Any]], query: Mapping[str, Any]) -> list[dict[str, Any]]:
    admin = database.client.get_database("admin", codec_options=database.codec_options, read_concern=LOCAL)
    return list(admin.aggregate([{"$currentOp": {"allUsers": True, "idleSessions": True}}, {"$match": query}]))
