"""Read staged calls from their documents, and build the updates that end an effect's staging; see `staged.py`."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.payload import stored_text
from outbox_core.common.tags import TAGS, TRACED_TAGS
from outbox_core.engine.keys.staged import EVENTS_KEY, RELAY, RELAYED, RELAYED_KEPT, StagedKey, unmerged
from outbox_core.engine.keys.unique import read_unique
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS, read_charges
from outbox_core.engine.model.effect import NewTask, Origin
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import RELAY_STAGED, UNSTAGE, State
from outbox_core.engine.model.work_kind import MAX_GROUP_BYTES
from outbox_core.engine.store.transitions_codec import NOW, edge_update
from outbox_core.engine.workflows.places import stored_place

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

_KEY_FIELDS = ("ordering_key", "position", "dead_blocks", "key_changed")
_CALL_FIELDS = (
    "merge", "unique_key", "debounce_key", "chunks", "origin", "place", "related", "review_at", CHARGES, LIMIT_KEYS,
    TAGS, f"trace.{TRACED_TAGS}",
)  # fmt: skip


class StagedBatch(NamedTuple):
    """As many staged documents as fit in one write. If it `is_complete`, there are no others."""

    documents: list[dict[str, Any]]
    is_complete: bool


def first_batch(documents: Iterable[dict[str, Any]], limit: int) -> StagedBatch:
    """Return the first documents, stopping at `limit` or once their messages fill one write."""
    taken = []
    size = 0
    for document in documents:
        taken.append(document)
        size += len(stored_text(document, "message"))
        if size >= MAX_GROUP_BYTES or len(taken) == limit:
            return StagedBatch(taken, is_complete=False)
    return StagedBatch(taken, is_complete=True)


def next_positions(field: str, count: int, least: int = 0) -> dict[str, Any]:
    """Return the expression that advances a counter of positions, starting at `least` or later.

    A counter never lags the time in microseconds, so it stays monotonic after it has expired.
    """
    stored = {"$convert": {"input": field, "to": "long", "onError": 0, "onNull": 0}}
    return {"$add": [{"$max": [stored, {"$multiply": [{"$toLong": NOW}, 1000]}, least]}, count]}


def staged_filter(key: StagedKey) -> dict[str, Any]:
    """Return the filter for the effects that are staged under a key."""
    named = {"unique_key": unmerged(key.unique_key)} if key.unique_key else {"ordering_key": EVENTS_KEY.name}
    return {"tenant_id": key.tenant_id, "state": State.BLOCKED.value, **named}


def decode_staged_call(document: Mapping[str, Any]) -> NewTask:
    """Return the call as its sender made it. Raises LookupError, TypeError or ValueError if it is damaged."""
    return NewTask(
        tenant_id=document["tenant_id"],
        task_id=document["event_id"],
        bot_id=document["bot_id"],
        message=document["message"],
        queue=document.get("queue") or "",
        default_queue=document.get("default_queue") or "",
        rank=document.get("rank", 0),
        due=document["merge"]["due"],
        trace=document.get("trace") or {},
        place=stored_place(document.get("place")),
        unique=read_unique(document["merge"]),
        charges=read_charges(document),
        origin=Origin(**document["origin"]) if document.get("origin") else None,
    )


def relayed_update(*, has_own_key: bool) -> list[dict[str, Any]]:
    """Return the update that ends staged work once it is stored elsewhere, and removes its content."""
    kept_ms = RELAYED_KEPT // timedelta(milliseconds=1)
    fields: dict[str, Any] = dict.fromkeys(_CALL_FIELDS, "$$REMOVE")
    fields |= {"bot_id": RELAY, "message": "", "expires_at": {"$add": [NOW, kept_ms]}}
    if not has_own_key:  # The key needs no check, unless the staged work holds it.
        fields["key_changed"] = {"$cond": ["$key_held", True, "$$REMOVE"]}
    (ending,) = edge_update(RELAY_STAGED, TransitionValues(outcome=RELAYED))
    return [{"$set": ending["$set"] | fields}]


def unstage_update() -> list[dict[str, Any]]:
    """Return the update that makes staged work an ordinary task without an ordering key."""
    return [*edge_update(UNSTAGE, TransitionValues()), {"$set": dict.fromkeys(_KEY_FIELDS, "$$REMOVE")}]
