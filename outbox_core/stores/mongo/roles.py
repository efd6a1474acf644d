"""MongoDB roles with the least privileges that each component needs (O11)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.schema import STEPS

if TYPE_CHECKING:
    from pymongo.database import Database

_COLLECTIONS = sorted({"schema_versions", *(one.name for step in STEPS for one in step.collections)})
_APPLICATION = {
    "insert": "board_events lifecycle_outbox run_audit trigger_cursors",
    "update": "pauses",  # A new subscription locks the pauses that apply to it.
    "insert update": "event_sequences lifecycle_sequences trigger_effects ordering_keys revocations boards board_cards",
    "insert update remove": "trigger_subscriptions schedules",
}
_WORKER = {
    "changeStream": "trigger_effects board_events lifecycle_outbox",
    "remove": "board_events lifecycle_outbox",
    "insert remove": "drain_journal",
    "insert update": "trigger_cursors tenant_slots runs ticks limiters lifecycle_consumer_cursors "
    "counters activity alarms",
    "insert update remove": "rule_sets rule_versions pauses lifecycle_dead_letters",
}
ROLES = {"monitor": (), "application": (_APPLICATION,), "worker": (_APPLICATION, _WORKER)}
"""The writes of each role. All of them read every outbox collection."""


def _actions(role: str) -> dict[str, set[str]]:
    """Return a role's actions by collection. "" is the whole database."""
    actions = {"": {"listCollections"}, **{name: {"find", "listIndexes"} for name in _COLLECTIONS}}
    for writes in ROLES[role]:
        for granted, collections in writes.items():
            for name in collections.split():
                actions[name].update(granted.split())
    return actions


def ensure_roles(database: Database[dict[str, Any]]) -> list[str]:
    """Create or update the roles, and return their names. Only roles in `admin` can have a cluster privilege."""
    admin, names = database.client.admin, {role: f"{database.name}-{role}" for role in ROLES}
    for role, name in names.items():
        privileges: list[dict[str, Any]] = [
            {"resource": {"db": database.name, "collection": collection}, "actions": sorted(actions)}
            for collection, actions in _actions(role).items()
        ]
        if ROLES[role]:  # To check a caller's transaction that sets no write concern.
            privileges.append({"resource": {"cluster": True}, "actions": ["getDefaultRWConcern"]})
        with translated():
            verb = "updateRole" if admin.command("rolesInfo", name)["roles"] else "createRole"
            admin.command(verb, name, privileges=privileges, roles=[], writeConcern={"w": "majority"})
    return list(names.values())


def missing_privileges(database: Database[dict[str, Any]], role: str) -> list[str] | None:
    """Return what the connected user needs for a role and lacks, or None if no user is logged in."""
    with translated():
        found = database.command("connectionStatus", showPrivileges=True)["authInfo"]
    if not found["authenticatedUsers"]:
        return None
    granted = {
        (resource.get("collection", ""), action)
        for privilege in found["authenticatedUserPrivileges"]
        if (resource := privilege["resource"]).get("anyResource")
        or (resource.get("db") in {"", database.name} and "collection" in resource)
        for action in privilege["actions"]
    }
    return [
        f"{action} on {name or database.name}"
        for name, actions in _actions(role).items()
        for action in sorted(actions)
        if action != "changeStream" and granted.isdisjoint({(name, action), ("", action)})
    ]
