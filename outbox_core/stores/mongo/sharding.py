"""Shard the collections that grow with events and tasks, by tenant."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.errors import ConfigurationError
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.schema import INDEX_BUILD_S, ensure_shard_indexes

if TYPE_CHECKING:
    from pymongo.database import Database

SHARD_KEYS = {
    **dict.fromkeys(("board_events", "drain_journal", "trigger_subscriptions", "trigger_effects", "runs"), "tenant_id"),
    **dict.fromkeys(("event_sequences", "trigger_cursors", "tenant_slots"), "_id"),  # Their id is the tenant's.
}
_OLDEST_SERVER = 8
"""A claim for several tenants uses findAndModify without an exact shard key, which 7.0 refuses."""


def require_router(database: Database[dict[str, Any]]) -> None:
    """Raise ConfigurationError unless the database can be sharded."""
    with translated():
        if database.command("hello").get("msg") != "isdbgrid":
            raise ConfigurationError("--shard needs a sharded cluster; set OUTBOX_MONGO_URL to its mongos routers")
        if database.client.server_info()["versionArray"][0] < _OLDEST_SERVER:
            raise ConfigurationError(f"--shard needs MongoDB {_OLDEST_SERVER}.0 or newer")


def shard_by_tenant(database: Database[dict[str, Any]]) -> list[str]:
    """Shard the collections, with or without data, and return their names. Idempotent."""
    with translated(), pymongo.timeout(INDEX_BUILD_S):
        ensure_shard_indexes(database)
        for name, key in SHARD_KEYS.items():
            database.client.admin.command("shardCollection", f"{database.name}.{name}", key={key: 1})
    return list(SHARD_KEYS)
