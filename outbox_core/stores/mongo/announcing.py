"""The change streams that announce new work, each to the worker whose share it is in."""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import is_id, split_key
from outbox_core.common.payload import stored_text
from outbox_core.effects.flow import queue_prefixes
from outbox_core.effects.staged import EVENTS_KEY, StagedKey
from outbox_core.effects.states import State
from outbox_core.effects.stored import StoredEffect
from outbox_core.stores.codec.steps import WOKEN
from outbox_core.stores.codec.transitions import DUE
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.internals import has_buffered_change
from outbox_core.stores.mongo.polling import stored_queues

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Mapping, Sequence
    from datetime import timedelta

    from pymongo.database import Database

    from outbox_core.effects.workers import Share

    QueueShares = Mapping[Share, Collection[str]]

_STREAM_BATCH = 500
_WOKEN = f"updateDescription.updatedFields.{WOKEN}"
_EFFECT_FIELDS = ("tenant_id", "queue", "state", "not_before", "created_at", "unique_key", "ordering_key")
_OVERFLOW = "*"
"""Begins a value of WOKEN that is meant for all of a queue's listeners."""

_OVERFLOW_WRITE_S = 0.25


class Watched(StrEnum):
    """What a worker can watch for inserts."""

    EFFECTS = "trigger_effects"
    EVENTS = "board_events"
    LIFECYCLE = "lifecycle_outbox"


@dataclass(frozen=True, slots=True)
class Inserted:
    """A new document. An effect is either `blocked` by its ordering key, or due in `queue` after `delay_s`.

    With `overflow`, it is not new: another worker could not take the effects that were announced to it.
    """

    tenant_id: str
    queue: str = ""
    delay_s: float = 0.0
    blocked: bool = False
    effect_id: str = ""
    overflow: bool = False
    is_unique: bool = False
    staged: StagedKey | None = None


class Announcing:
    """Each stream yields batches from now on. The first batch is empty, and others may be.

    Every call may raise TransientError, or another OutboxError if the deployment or the user does not allow it.
    """

    def __init__(self, database: Database[dict[str, Any]], timeout: timedelta) -> None:
        self._database = database
        self._await_ms = max(1, int(timeout.total_seconds() * 1000 / 2))

    def watch_effects(self, shares: QueueShares, events: Share | None = None) -> Generator[Sequence[Inserted]]:
        """Yield the new and the woken effects in each share of its queues, and any overflow in those queues.

        Staged events belong to no queue. They are divided by tenant, like the `events` in the log.
        """
        waiting = {
            "operationType": "insert",
            "fullDocument.state": {"$in": [State.PENDING.value, State.BLOCKED.value]},
            "fullDocument.ordering_key": {"$ne": EVENTS_KEY.name},
        }
        wanted: list[dict[str, Any]] = []
        if events is not None:
            staged = {"operationType": "insert", "fullDocument.ordering_key": EVENTS_KEY.name}
            wanted.append({**staged, **_in_share("$fullDocument.tenant_id", events)})
        for share, queues in shares.items():
            own = _in_share("$documentKey._id", share)
            stored = [*stored_queues(queues), *([None] if "" in queues else [])]
            wanted.append({**waiting, "fullDocument.queue": {"$in": stored}, **own})
            wanted.append({"operationType": "update", _WOKEN: _woken_in(queues, r"\d+"), **own})
            wanted.append({"operationType": "update", _WOKEN: _woken_in(queues, rf"\{_OVERFLOW}\w+")})
        fields = {name: f"$fullDocument.{name}" for name in _EFFECT_FIELDS}
        fields |= {WOKEN: f"${_WOKEN}", "key": "$documentKey._id"}
        return self._watch(Watched.EFFECTS, [{"$match": {"$or": wanted}}, {"$project": fields}])

    def watch_tenants(self, watched: Watched, share: Share) -> Generator[Sequence[Inserted]]:
        """Yield the inserts of the tenants in a share."""
        wanted = {"operationType": "insert", **_in_share("$fullDocument.tenant_id", share)}
        return self._watch(watched, [{"$match": wanted}, {"$project": {"tenant_id": "$fullDocument.tenant_id"}}])

    def announce_overflow(self, queue: str, tenant_ids: Sequence[str]) -> None:
        """Tell all of a stored queue's listeners if these tenants, or any, have a due effect, by changing one."""
        tenants = {"$in": list(tenant_ids)} if tenant_ids else {"$gt": ""}
        query = {"queue": queue or None, "tenant_id": tenants, "state": State.PENDING.value, **DUE}
        effects = self._database[Watched.EFFECTS.value]
        # The open transaction of a unique call can lock the effect.
        with translated(), pymongo.timeout(_OVERFLOW_WRITE_S):
            if found := effects.find_one(query, ["tenant_id"], hint="queued"):
                value = f"{_OVERFLOW}{secrets.token_hex(4)}|{queue}"
                effects.update_one({**found, "state": State.PENDING.value}, {"$set": {WOKEN: value}}, hint="_id_")

    def _watch(self, watched: Watched, pipeline: list[dict[str, Any]]) -> Generator[Sequence[Inserted]]:
        collection = self._database[watched.value]
        with (
            translated(),
            collection.watch(pipeline, max_await_time_ms=self._await_ms, batch_size=_STREAM_BATCH) as stream,
        ):
            yield []
            while stream.alive:
                changes = []
                while (change := stream.try_next()) is not None:
                    changes.append(change)
                    if not has_buffered_change(stream):
                        break
                yield [one for one in map(_inserted, changes) if is_id(one.tenant_id)]


def _in_share(field: str, share: Share) -> dict[str, Any]:
    if len(share.parts) == share.count:
        return {}
    part = {"$abs": {"$mod": [{"$toHashedIndexKey": field}, share.count]}}
    return {"$expr": {"$in": [part, list(share.parts)]}}


def _woken_in(queues: Collection[str], prefix: str) -> re.Pattern[str]:
    names = "|".join(map(re.escape, queues))
    others = "|".join(map(re.escape, queue_prefixes("")))
    return re.compile(rf"^{prefix}\|({names})($|{others})")


def _inserted(change: Mapping[str, Any]) -> Inserted:
    key = stored_text(change, "key")
    if WOKEN in change:
        cause, _, queue = stored_text(change, WOKEN).partition("|")
        overflow = cause.startswith(_OVERFLOW)
        return Inserted(split_key(key)[0], queue, effect_id="" if overflow else key, overflow=overflow)
    delayed = isinstance(change.get("not_before"), datetime) and isinstance(change.get("created_at"), datetime)
    return Inserted(
        tenant_id=stored_text(change, "tenant_id"),
        queue=stored_text(change, "queue"),
        delay_s=(change["not_before"] - change["created_at"]).total_seconds() if delayed else 0.0,
        blocked=change.get("state") == State.BLOCKED,
        effect_id=key,
        is_unique=bool(change.get("unique_key")),
        staged=StoredEffect(change).staged_key,
    )
