"""Pagination and counts of dead letters in either collection, ordered by the time they were dead-lettered."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text
from outbox_core.engine.model.dead_letters import LetterGroup
from outbox_core.engine.mongo.documents import raw, readable
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.transitions_codec import FIRST_DATE, LAST_DATE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bson.raw_bson import RawBSONDocument
    from pymongo.collection import Collection

    from outbox_core.engine.model.dead_letters import DeadFilter, LetterKind, LetterPosition

STRETCH = 50_000
_FIRST_LOOK = 10
"""Size of the first scan, as a multiple of the page size. Each further scan doubles it, up to STRETCH."""

_SCOPE = frozenset({"tenant_id", "state"})
INDEX = "dead"
"""The index name in both collections. Its keys cover all filters."""

_NARROWER = {"bot_id": "dead_by_name", "error_class": "dead_by_error"}
"""The indexes that begin with a field that only the filters of effects have."""


def _plan(query: dict[str, Any]) -> tuple[str, frozenset[str]]:
    """Return the index for a filter, and the fields that bound it."""
    for field, index in _NARROWER.items():
        if field in query:
            return index, _SCOPE | {field}
    return INDEX, _SCOPE


def dead_page(
    collection: Collection[dict[str, Any]],
    query: dict[str, Any],
    time: str,
    *,
    filters: DeadFilter,
    after: LetterPosition | None,
    limit: int,
) -> list[dict[str, Any]]:
    """Return up to `limit` documents after a pagination cursor, ordered by `time` and key.

    Takes one command, or two when continuing within a timestamp. A selective filter takes that many per STRETCH
    documents scanned.
    """
    index, bounds = _plan(query)

    def read(times: dict[str, Any], most: int) -> list[RawBSONDocument]:
        with translated():
            found = raw(collection).find({**query, **times}).sort([(time, 1), ("_id", 1)]).hint(index)
            return list(found.limit(most).batch_size(most))

    times = window(filters)
    found: list[RawBSONDocument] = []
    if after is not None and not filters.covers(after.parked_at) and after.parked_at >= (filters.since or FIRST_DATE):
        return []
    if after is not None and after.parked_at >= times["$gte"]:
        # A plain comparison would skip keys whose BSON type differs from that of the last key.
        found = read({time: after.parked_at, "$expr": {"$gt": ["$_id", {"$literal": after.key}]}}, limit)
        times = {"$gt": after.parked_at, **{bound: at for bound, at in times.items() if bound != "$gte"}}
    chunks = time_chunks(collection, query, time, times, first=_FIRST_LOOK * limit)
    for chunk in chunks if query.keys() - bounds else (times,):
        if len(found) == limit:
            break
        found += read({time: chunk}, limit - len(found))
    return [readable(document) for document in found]


def time_chunks(
    collection: Collection[dict[str, Any]],
    query: dict[str, Any],
    time: str,
    times: dict[str, Any],
    *,
    first: int | None = None,
) -> Iterator[dict[str, Any]]:
    """Split a time range into ranges of STRETCH dead letters (initially `first`), ignoring other filters.

    A single command over a million documents would time out on every attempt.
    """
    size = STRETCH if first is None else min(first, STRETCH)
    index, bounds = _plan(query)
    scope = {name: query[name] for name in bounds}
    upper = {bound: at for bound, at in times.items() if bound in {"$lt", "$lte"}}
    lower = {bound: at for bound, at in times.items() if bound not in upper}
    while True:
        with translated():
            found = collection.find({**scope, time: {**lower, **upper}}, {"_id": 0, time: 1}).hint(index)
            ends = list(found.sort([(time, 1), ("_id", 1)]).skip(size).limit(1))
        if not ends:
            yield {**lower, **upper}
            return
        yield {**lower, "$lte": ends[0][time]}
        lower = {"$gt": ends[0][time]}
        size = min(2 * size, STRETCH)


def dead_groups(
    collection: Collection[dict[str, Any]], query: dict[str, Any], time: str, filters: DeadFilter, group: dict[str, Any]
) -> Iterator[tuple[dict[str, Any], int]]:
    """Yield groups and their sizes, counted from index keys. A group may be yielded more than once."""
    for chunk in time_chunks(collection, query, time, window(filters)):
        pipeline: list[dict[str, Any]] = [
            {"$match": {**query, time: chunk}},
            {"$group": {"_id": group, "letters": {"$sum": 1}}},
        ]
        with translated():
            found = list(collection.aggregate(pipeline, hint=_plan(query)[0]))
        yield from ((one["_id"], one["letters"]) for one in found)


def group_of(kind: LetterKind, keys: dict[str, Any]) -> LetterGroup:
    """Return the group for these index keys. Values that are not strings become empty strings."""
    return LetterGroup(kind=kind, name=stored_text(keys, "name"), error_class=stored_text(keys, "error_class"))


def window(filters: DeadFilter) -> dict[str, Any]:
    """Return the filter's time range, which defaults to all representable dates."""
    first = {"$gte": filters.since or FIRST_DATE}
    return {**first, **({"$lte": LAST_DATE} if filters.until is None else {"$lt": filters.until})}
