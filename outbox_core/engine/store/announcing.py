"""The change streams that announce new work to a worker.

An announcement only makes work start sooner. If one is lost, the poll in `polling.py` finds the work.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id, split_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.keys.staged import EVENTS_KEY, StagedKey
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import queue_prefixes
from outbox_core.engine.mongo.errors import DRIVER_ERRORS, as_outbox_error
from outbox_core.engine.mongo.internals import has_buffered_change
from outbox_core.engine.store.polling import in_queues
from outbox_core.engine.workflows.store.steps_codec import WOKEN

if TYPE_CHECKING:
    from collections.abc import Collection, Generator, Mapping, Sequence
    from datetime import timedelta

    from pymongo.database import Database


_STREAM_BATCH = 500
_DOCUMENT_BYTES = 4_096
_WOKEN = f"updateDescription.updatedFields.{WOKEN}"
_EFFECT_FIELDS = ("tenant_id", "bot_id", "queue", "state", "not_before", "created_at", "unique_key", "ordering_key")


class Watched(StrEnum):
    """A collection that a worker can watch for inserts."""

    EFFECTS = "trigger_effects"
    EVENTS = "board_events"
    LIFECYCLE = "lifecycle_outbox"


@dataclass(frozen=True, slots=True)
class Inserted:
    """The announcement of a new document, or of an existing effect that was woken."""

    tenant_id: str
    queue: str = ""
    """The effect's stored queue."""
    delay_s: float = 0.0
    """How long after its creation the effect is due."""
    blocked: bool = False
    """Whether the effect waits for its ordering key, and so cannot be claimed yet."""
    effect_id: str = ""
    bot_id: str = ""
    is_unique: bool = False
    staged: StagedKey | None = None
    """The key of staged work, which a worker must still merge or number; see `engine/keys/staged.py`."""
    as_inserted: Any = field(default=None, compare=False, repr=False)
    """The effect's document, if it is small. A worker can then claim the effect without reading it."""


class Announcing:
    """Opens change streams, each of which yields batches of the changes made after it was opened.

    The first batch is empty, and shows that the stream is open. Later batches may be empty too.

    Every call may raise TransientError, or another OutboxError if the deployment or the database user does not allow
    change streams.
    """

    def __init__(self, database: Database[dict[str, Any]], timeout: timedelta) -> None:
        self._database = database
        self._await_ms = max(1, int(timeout.total_seconds() * 1000 / 2))

    def watch_effects(self, queues: Collection[str], *, events: bool = False) -> Generator[Sequence[Inserted]]:
        """Yield the new and the woken effects of these queues and, with `events`, the staged events.

        An effect is woken when an update makes it due and sets its WOKEN field, for example to deliver a signal.
        """
        waiting = {
            "operationType": "insert",
            "fullDocument.state": {"$in": [State.PENDING.value, State.BLOCKED.value]},
            "fullDocument.ordering_key": {"$ne": EVENTS_KEY.name},
        }
        wanted: list[dict[str, Any]] = []
        if events:
            wanted.append({"operationType": "insert", "fullDocument.ordering_key": EVENTS_KEY.name})
        if queues:
            wanted.append({**waiting, "fullDocument.queue": in_queues(queues)})
            wanted.append({"operationType": "update", _WOKEN: _woken_in(queues)})
        fields: dict[str, Any] = {name: f"$fullDocument.{name}" for name in _EFFECT_FIELDS}
        fields |= {WOKEN: f"${_WOKEN}", "key": "$documentKey._id"}
        is_small = {"$lt": [{"$bsonSize": "$fullDocument"}, _DOCUMENT_BYTES]}
        fields["document"] = {"$cond": [is_small, "$fullDocument", None]}
        return self._watch(Watched.EFFECTS, [{"$match": {"$or": wanted}}, {"$project": fields}])

    def watch_tenants(self, watched: Watched) -> Generator[Sequence[Inserted]]:
        """Yield the tenant of each insert."""
        wanted = {"operationType": "insert"}
        return self._watch(watched, [{"$match": wanted}, {"$project": {"tenant_id": "$fullDocument.tenant_id"}}])

    def _watch(self, watched: Watched, pipeline: list[dict[str, Any]]) -> Generator[Sequence[Inserted]]:
        collection = self._database[watched.value]
        try:
            with collection.watch(pipeline, max_await_time_ms=self._await_ms, batch_size=_STREAM_BATCH) as stream:
                yield []
                while stream.alive:
                    changes = []
                    while (change := stream.try_next()) is not None:
                        changes.append(change)
                        if not has_buffered_change(stream):
                            break
                    yield [one for one in map(_inserted, changes) if is_id(one.tenant_id)]
        except DRIVER_ERRORS as error:  # A generator must not yield inside `translated`.
            raise as_outbox_error(error) from error


def _woken_in(queues: Collection[str]) -> re.Pattern[str]:
    """Return the pattern for the values of WOKEN that name a stored queue of one of these queues."""
    names = "|".join(map(re.escape, queues))
    others = "|".join(map(re.escape, queue_prefixes("")))
    return re.compile(rf"^\d+\|({names})($|{others})")


def _inserted(change: Mapping[str, Any]) -> Inserted:
    key = stored_text(change, "key")
    if WOKEN in change:
        queue = stored_text(change, WOKEN).partition("|")[2]
        return Inserted(split_key(key)[0], queue, effect_id=key)
    delayed = isinstance(change.get("not_before"), datetime) and isinstance(change.get("created_at"), datetime)
    return Inserted(
        tenant_id=stored_text(change, "tenant_id"),
        queue=stored_text(change, "queue"),
        delay_s=(change["not_before"] - change["created_at"]).total_seconds() if delayed else 0.0,
        blocked=change.get("state") == State.BLOCKED,
        effect_id=key,
        bot_id=stored_text(change, "bot_id"),
        is_unique=bool(change.get("unique_key")),
        staged=StoredEffect(change).staged_key,
        as_inserted=change.get("document"),
    )
