"""Reads for `outbox doctor`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.effects.model import TASK
from outbox_core.events.subscriptions import BOARD_MODE
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.effects.rows import LIVE_STATES
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.schema import require_fit

if TYPE_CHECKING:
    from pymongo.database import Database

_SAMPLE = 10_000


def data_members(database: Database[dict[str, Any]]) -> int | None:
    """Return the number of visible members that hold data, or None behind mongos. Raises ConfigurationError."""
    require_fit(database)
    with translated():
        hello = database.command("hello")
    return len(hello["hosts"]) + len(hello.get("passives", ())) if "hosts" in hello else None


def bots_in_use(database: Database[dict[str, Any]]) -> list[str]:
    """Return the bots of enabled subscriptions, and the tasks among the first 10,000 live effects."""
    database = database.with_options(codec_options=TOLERANT)
    launching = {"enabled": {"$ne": False}, "mode": {"$ne": BOARD_MODE}}
    with translated():
        names = database["trigger_subscriptions"].distinct("bot_id", launching)
        live = database["trigger_effects"].find({"state": {"$in": LIVE_STATES}}, ["kind", "bot_id"], hint="live")
        names += [row.get("bot_id") for row in live.limit(_SAMPLE) if row.get("kind") == TASK]
    return sorted(set(filter(is_id, names)))
