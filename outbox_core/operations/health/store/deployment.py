"""Administrative commands: roles, sharding, health checks, repairs after a restore, and replica set initiation."""

from __future__ import annotations

import re
import shlex
import time
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import MongoClient, UpdateOne
from pymongo.errors import OperationFailure, PyMongoError

from outbox_core.common.ids import is_id, join_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.engine.model.effect import LAUNCH, RESTORED, TASK
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import QUARANTINE, UNFINISHED, State
from outbox_core.engine.mongo.client import TOLERANT, require_fit, server_now
from outbox_core.engine.mongo.errors import ATLAS_ERROR, UNAUTHORIZED, translated
from outbox_core.engine.mongo.indexes import LIVE_STATES, STATE_INDEX
from outbox_core.engine.store.audit import audit_document
from outbox_core.engine.store.effects_codec import AUDIT
from outbox_core.engine.store.transitions_codec import edge_filter, edge_update
from outbox_core.errors import AccessDeniedError, ConfigurationError, TransientError
from outbox_core.events.subscriptions import BOARD_MODE
from outbox_core.observers.consumers import LetterState
from outbox_core.observers.store.codec import LETTERS
from outbox_core.schema.changes import INDEX_BUILD_S
from outbox_core.schema.steps import STEPS, ensure_shard_indexes
from outbox_core.telemetry.metrics import sequence_or_zero

if TYPE_CHECKING:
    from collections.abc import Callable

    from pymongo.database import Database

    from outbox_core.engine.model.operator_request import OperatorRequest

COLLECTIONS = sorted({"schema_versions", *(one.name for step in STEPS for one in step.collections)})
_APPLICATION = {
    "changeStream": "lifecycle_outbox",
    "insert": "board_events lifecycle_outbox run_audit trigger_cursors",
    "update": "pauses",  # A new subscription locks the pauses that apply to it.
    "insert update": "event_sequences lifecycle_sequences trigger_effects chords ordering_keys revocations "
    "boards board_cards unique_keys chunks",
    "insert update remove": "trigger_subscriptions schedules results",
}
_WORKER = {
    "changeStream": "trigger_effects board_events",
    "remove": "board_events lifecycle_outbox run_audit chunks",
    "update": "board_events",
    "insert remove": "drain_journal",
    "insert update": "trigger_cursors tenant_slots runs ticks lifecycle_consumer_cursors "
    "counters activity alarms workers",
    "insert update remove": "rule_sets rule_versions pauses lifecycle_dead_letters limiters task_output",
}
_ERASER = {"remove": " ".join(name for name in COLLECTIONS if name != "schema_versions"), "update": "board_events"}
ROLES = {
    "monitor": (),
    "application": (_APPLICATION,),
    "worker": (_APPLICATION, _WORKER),
    "eraser": (_APPLICATION, _WORKER, _ERASER),
}
"""The writes of each role. All of them read every outbox collection."""

_ATLAS_DOMAINS = (".mongodb.net", ".mongodbgov.net")

SHARD_KEYS = {
    **dict.fromkeys(("board_events", "drain_journal", "trigger_subscriptions", "trigger_effects", "runs"), "tenant_id"),
    **dict.fromkeys(("chunks", "task_output"), "tenant_id"),
    **dict.fromkeys(("event_sequences", "trigger_cursors", "tenant_slots"), "_id"),  # Their id is the tenant's.
}
_OLDEST_SHARDED_SERVER = 8
"""A claim for several tenants uses findAndModify without an exact shard key, which 7.0 refuses."""

_SAMPLE = 10_000

_SCAN_S = 86_400
_RESTORED_CODE = "database:restored"
_RESTORED_ERROR = "it was unfinished in a restored backup, and may have run since"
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

_POLL_S = 0.01
_CALL_TIMEOUT_MS = 2_000


def _actions(role: str) -> dict[str, set[str]]:
    """Return a role's actions by collection. "" is the whole database."""
    actions = {"": {"listCollections"}, **{name: {"find", "listIndexes", "collStats"} for name in COLLECTIONS}}
    for writes in ROLES[role]:
        for granted, collections in writes.items():
            for name in collections.split():
                actions[name].update(granted.split())
    return actions


def ensure_roles(database: Database[dict[str, Any]]) -> list[str]:
    """Create or update the least-privilege roles, and return their names. Returns none on Atlas, which forbids it."""
    with translated():
        database.command("ping")  # Discovers the hosts.
        if any(host.endswith(_ATLAS_DOMAINS) for host, _ in database.client.nodes):
            return []
        try:
            return [_ensure_role(database, role) for role in ROLES]
        except OperationFailure as error:
            if error.code == UNAUTHORIZED:
                raise AccessDeniedError(
                    "MongoDB did not authorize creating or updating roles; for --roles, OUTBOX_MONGO_URL needs a user "
                    "who also has userAdminAnyDatabase"
                ) from error
            if error.code != ATLAS_ERROR:
                raise
            return []


def _ensure_role(database: Database[dict[str, Any]], role: str) -> str:
    """Only roles in `admin` can have a cluster privilege."""
    admin = database.client.admin
    name = f"{database.name}-{role}"
    privileges: list[dict[str, Any]] = [
        {"resource": {"db": database.name, "collection": collection}, "actions": sorted(actions)}
        for collection, actions in _actions(role).items()
    ]
    if ROLES[role]:  # To check a caller's transaction that sets no write concern.
        privileges.append({"resource": {"cluster": True}, "actions": ["getDefaultRWConcern"]})
    verb = "updateRole" if admin.command("rolesInfo", name)["roles"] else "createRole"
    admin.command(verb, name, privileges=privileges, roles=[], writeConcern={"w": "majority"})
    return name


def atlas_command(db_name: str, role: str) -> str:
    """Return the Atlas CLI command that creates a role. Atlas's custom roles cannot have getDefaultRWConcern."""
    privileges = []
    for collection, actions in _actions(role).items():
        resource = f"{db_name}.{collection}" if collection else db_name
        privileges += [f"{re.sub('(?=[A-Z])', '_', action).upper()}@{resource}" for action in sorted(actions)]
    return shlex.join(["atlas", "customDbRoles", "create", f"{db_name}-{role}", "--privilege", ",".join(privileges)])


def missing_privileges(database: Database[dict[str, Any]], role: str) -> list[str] | None:
    """Return what the connected user needs for a role and lacks, or None if no user is logged in."""
    with translated():
        found = database.command("connectionStatus", showPrivileges=True)["authInfo"]
    if not found["authenticatedUsers"]:
        return None
    granted: set[tuple[str, str]] = set()
    for privilege in found["authenticatedUserPrivileges"]:
        resource = privilege["resource"]
        in_database = resource.get("db") in {"", database.name} and "collection" in resource
        if in_database or resource.get("anyResource"):
            granted.update((resource.get("collection", ""), action) for action in privilege["actions"])
    return [
        f"{action} on {name or database.name}"
        for name, actions in _actions(role).items()
        for action in sorted(actions)
        if action not in {"changeStream", "collStats"} and granted.isdisjoint({(name, action), ("", action)})
    ]


def require_router(database: Database[dict[str, Any]]) -> None:
    """Raise ConfigurationError unless the database can be sharded."""
    with translated():
        if database.command("hello").get("msg") != "isdbgrid":
            raise ConfigurationError("--shard needs a sharded cluster; set OUTBOX_MONGO_URL to its mongos routers")
        if database.client.server_info()["versionArray"][0] < _OLDEST_SHARDED_SERVER:
            raise ConfigurationError(f"--shard needs MongoDB {_OLDEST_SHARDED_SERVER}.0 or newer")


def shard_by_tenant(database: Database[dict[str, Any]]) -> list[str]:
    """Shard the collections, with or without data, and return their names. Idempotent.

    Collections that are not in SHARD_KEYS, such as cards and pauses, stay on the primary shard. A tenant's appends,
    drains and claims go to one shard, while polls, ticks, metrics and limits across tenants ask them all. Collections
    are balanced separately, so without equal zones a drain can involve three shards. A change stream can lag by seconds
    on shards, and workers then find new work by polling.
    """
    with translated(), pymongo.timeout(INDEX_BUILD_S):
        ensure_shard_indexes(database)
        for name, key in SHARD_KEYS.items():
            database.client.admin.command("shardCollection", f"{database.name}.{name}", key={key: 1})
    return list(SHARD_KEYS)


def data_members(database: Database[dict[str, Any]]) -> int | None:
    """Return the number of visible members that hold data, or None behind mongos. Raises ConfigurationError."""
    require_fit(database)
    with translated():
        hello = database.command("hello")
    return len(hello["hosts"]) + len(hello.get("passives", ())) if "hosts" in hello else None


def unfinished_chords(database: Database[dict[str, Any]]) -> int:
    """Count the members that chords wait for. They may be ordinary tasks."""
    with translated():
        return database["chords"].count_documents({"waiting": True}, hint="waiting")


def bots_in_use(database: Database[dict[str, Any]]) -> list[str]:
    """Return the bots of enabled subscriptions, and the tasks among the first 10,000 live effects."""
    database = database.with_options(codec_options=TOLERANT)
    launching = {"enabled": {"$ne": False}, "mode": {"$ne": BOARD_MODE}}
    with translated():
        subscriptions = database["trigger_subscriptions"]
        targets = filter(is_id, subscriptions.distinct("bot_id", {"bot_id": {"$gt": ""}}))
        names: list[Any] = [name for name in targets if subscriptions.find_one({"bot_id": name, **launching}, ["_id"])]
        live = database["trigger_effects"].find({"state": {"$in": LIVE_STATES}}, ["kind", "bot_id"], hint="live")
        names += [effect.get("bot_id") for effect in live.limit(_SAMPLE) if effect.get("kind") == TASK]
    return sorted(set(filter(is_id, names)))


class MongoRestore:
    """The database writes of a restore. Every call may raise TransientError.

    It makes a restored backup safe to run. No worker may run. Each write can be repeated.
    """

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database.with_options(codec_options=TOLERANT)

    def tenants(self) -> list[str]:
        """Return every tenant with stored work or numbers, even if its counters are missing."""
        names = {"trigger_effects", *(name for (counter, _), users in _COUNTERS.items() for name in (counter, *users))}
        with translated(), pymongo.timeout(_SCAN_S):
            groups = (
                one for name in names for one in self._database[name].aggregate([{"$group": {"_id": "$tenant_id"}}])
            )
            return sorted({one["_id"] for one in groups if is_id(one["_id"])})

    def lift_counters(self, tenant_id: str) -> int:
        """Raise each counter to the highest number in use, and return how many were lower."""
        lifted = 0
        with translated():
            for (counter, field), users in _COUNTERS.items():
                highest = max(self._highest(tenant_id, *user) for user in users.items())
                if highest:
                    update = {"$max": {field: highest}, "$setOnInsert": {"tenant_id": tenant_id}}
                    result = self._database[counter].update_one({"_id": tenant_id}, update, upsert=True)
                    lifted += bool(result.modified_count or result.upserted_id)
            free = {"$set": {"tenant_id": tenant_id, "drain": []}}
            self._database["trigger_cursors"].update_one({"_id": tenant_id}, free, upsert=True)
        return lifted

    def _highest(self, tenant_id: str, collection: str, field: str) -> int:
        query = {"_id" if collection == "trigger_cursors" else "tenant_id": tenant_id, field: {"$gt": 0}}
        return sequence_or_zero((self._database[collection].find_one(query, sort=[(field, -1)]) or {}).get(field))

    def quarantine(self, tenant_id: str, request: OperatorRequest) -> int:
        """Audit the restore, dead-letter and count the unfinished effects, except revoked tasks without undos.

        Dead letters are replayed by time, so each gets its own, in the order of its key.
        """
        effects = self._database["trigger_effects"]
        now = server_now(self._database)
        update = edge_update(QUARANTINE, TransitionValues(error=_RESTORED_ERROR, error_class=RESTORED))
        due = {"$cond": [{"$eq": ["$state", State.CLAIMED.value]}, "$due_at", "$not_before"]}
        # A second claim checks for a finished run record, but in an endpoint's queue only a third does.
        least_claims = {"$cond": [{"$eq": ["$kind", LAUNCH]}, 2, 1]}
        before = {"$set": {"not_before": due, "claims": {"$max": ["$claims", least_claims]}}}
        # A revoked task is only dropped, but that starts its undos, which may have run since the backup.
        may_work = [{"revoked": {"$ne": True}}, {"has_undo": True, "without_undo": None}]
        queries = {one: {"tenant_id": tenant_id, "state": one.value, "$or": may_work} for one in UNFINISHED}
        with translated(), pymongo.timeout(_SCAN_S):
            total = sum(effects.count_documents(query, hint=STATE_INDEX[state]) for state, query in queries.items())
            self._database[AUDIT].insert_one(
                audit_document(
                    tenant_id,
                    key=join_key(_RESTORED_CODE, request.operation),
                    code=_RESTORED_CODE,
                    subject=tenant_id,
                    at=now,
                    by=request.by,
                    why=request.why,
                    detail={"effects": total},
                )
            )
            replaying = {"tenant_id": tenant_id, "state": LetterState.REPLAYING.value}
            self._database[LETTERS].update_many(replaying, {"$set": {"state": LetterState.UNRESOLVED.value}})
            indexes = {**STATE_INDEX, State.BLOCKED: "ordered"}
            ids = (
                effect["_id"]
                for state, query in queries.items()
                for effect in effects.find(query, ["_id"], hint=indexes[state])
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
                effects.bulk_write(batch)
        return total


def await_primary(
    host: str,
    port: int,
    *,
    replica_set: str,
    within: timedelta,
    pid: int,
    alive: Callable[[], bool],
) -> None:
    """Initiate the set if it is new, correct its address if that changed, wait for the primary.

    Idempotent, and safe to call after a crash. The set must have exactly one member.

    Args:
        host: the member's host in the replica set configuration.
        port: the member's port.
        replica_set: the name that the server was started with.
        within: the overall timeout.
        pid: the server's process id; another server on the port is not modified.
        alive: whether the server's process still runs.

    Raises:
        TransientError: there is no primary in time, or the process ended.
    """
    deadline = time.monotonic() + within.total_seconds()
    last: str = "no response"
    client: MongoClient[dict[str, Any]] = MongoClient(
        host,
        port,
        directConnection=True,
        serverSelectionTimeoutMS=_CALL_TIMEOUT_MS,
        connectTimeoutMS=_CALL_TIMEOUT_MS,
        socketTimeoutMS=_CALL_TIMEOUT_MS,
    )
    with client:
        while alive() and time.monotonic() < deadline:
            try:
                if _advance(client, f"{host}:{port}", replica_set, pid):
                    return
            except PyMongoError as error:
                # The member drops connections and rejects commands while it changes state.
                last = str(error)
            time.sleep(_POLL_S)
    raise TransientError(f"the replica set {replica_set} has no primary at {host}:{port}: {last}")


def _advance(client: MongoClient[dict[str, Any]], address: str, replica_set: str, pid: int) -> bool:
    """Perform the next setup step. Return whether the member is primary."""
    if client.admin.command("serverStatus")["pid"] != pid:
        return False  # Another server took the port, so ours is about to exit.
    hello = client.admin.command("hello")
    if hello.get("isWritablePrimary"):
        return True
    if not hello.get("isreplicaset"):
        return False  # A member of a valid set: its election is under way.
    # No valid configuration: none stored, or one that does not name this address.
    stored = client.local["system.replset"].find_one()
    if stored is None:
        member = {"_id": 0, "host": address}
        client.admin.command("replSetInitiate", {"_id": replica_set, "members": [member]})
    elif [member["host"] for member in stored["members"]] != [address]:
        stored["members"] = stored["members"][:1]
        stored["members"][0]["host"] = address
        stored["version"] += 1
        client.admin.command("replSetReconfig", stored, force=True)
    return False
