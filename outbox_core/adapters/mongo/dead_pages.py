"""Pages of dead letters in the order of when they were parked, whichever collection they stand in."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.adapters.mongo.documents import raw, readable
from outbox_core.adapters.mongo.effects.transitions import FIRST_DATE, LAST_DATE
from outbox_core.adapters.mongo.errors import translated
from outbox_core.domain.dead_letter import LetterGroup

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bson.raw_bson import RawBSONDocument
    from pymongo.collection import Collection

    from outbox_core.domain.dead_letter import DeadFilter, LetterKind, Place

STRETCH = 50_000
_FIRST_LOOK = 10
"""Among how many for each one that a page shows it looks at first, then among twice as many, up to STRETCH."""

_SCOPE = frozenset({"tenant_id", "state"})
INDEX = "dead"
"""Both collections call theirs so; what a query asks for beside the time is answered by its keys."""


def dead_page(
    collection: Collection[dict[str, Any]],
    query: dict[str, Any],
    time: str,
    *,
    asked: DeadFilter,
    after: Place | None,
    limit: int,
) -> list[dict[str, Any]]:
    """Return up to `limit` documents from above a place, by `time` and key: one command, or two within a moment.

    Where few are asked for among many, one command or two for each STRETCH of them.
    """

    def read(times: dict[str, Any], most: int) -> list[RawBSONDocument]:
        with translated():
            found = raw(collection).find({**query, **times}).sort([(time, 1), ("_id", 1)]).hint(INDEX)
            return list(found.limit(most).batch_size(most))

    times, found = window(asked), list[Any]()
    if after is not None and not asked.covers(after.parked_at) and after.parked_at >= (asked.since or FIRST_DATE):
        return []
    if after is not None and after.parked_at >= times["$gte"]:
        # By expression: a plain comparison would leave out keys of another type than the last one's.
        found = read({time: after.parked_at, "$expr": {"$gt": ["$_id", {"$literal": after.key}]}}, limit)
        times = {"$gt": after.parked_at, **{bound: at for bound, at in times.items() if bound != "$gte"}}
    looked_at = stretches(collection, query, time, times, first=_FIRST_LOOK * limit)
    for stretch in looked_at if query.keys() - _SCOPE else (times,):
        if len(found) == limit:
            break
        found += read({time: stretch}, limit - len(found))
    return [readable(document) for document in found]


def stretches(
    collection: Collection[dict[str, Any]],
    query: dict[str, Any],
    time: str,
    times: dict[str, Any],
    *,
    first: int | None = None,
) -> Iterator[dict[str, Any]]:
    """Yield a range of times in pieces of STRETCH letters each, whatever else is asked of them; or so many at `first`.

    A command that looked through a million at once would end at its time-out, and so would its repeat.
    """
    size = STRETCH if first is None else min(first, STRETCH)
    scope = {name: query[name] for name in _SCOPE}
    upper = {bound: at for bound, at in times.items() if bound in {"$lt", "$lte"}}
    lower = {bound: at for bound, at in times.items() if bound not in upper}
    while True:
        with translated():
            found = collection.find({**scope, time: {**lower, **upper}}, {"_id": 0, time: 1}).hint(INDEX)
            ends = list(found.sort([(time, 1), ("_id", 1)]).skip(size).limit(1))
        if not ends:
            yield {**lower, **upper}
            return
        yield {**lower, "$lte": ends[0][time]}
        lower, size = {"$gt": ends[0][time]}, min(2 * size, STRETCH)


def dead_groups(
    collection: Collection[dict[str, Any]], query: dict[str, Any], time: str, asked: DeadFilter, group: dict[str, Any]
) -> Iterator[tuple[dict[str, Any], int]]:
    """Yield groups of documents and how many each has, counted by index keys; one group may come more than once."""
    for stretch in stretches(collection, query, time, window(asked)):
        pipeline: list[dict[str, Any]] = [
            {"$match": {**query, time: stretch}},
            {"$group": {"_id": group, "letters": {"$sum": 1}}},
        ]
        with translated():
            found = list(collection.aggregate(pipeline, hint=INDEX))
        yield from ((one["_id"], one["letters"]) for one in found)


def group_of(kind: LetterKind, said: dict[str, Any]) -> LetterGroup:
    """Return the group that keys are of; what is no text in them, as in a damaged document, is empty."""
    name, error_class = (value if isinstance(value := said.get(key), str) else "" for key in ("name", "error_class"))
    return LetterGroup(kind=kind, name=name, error_class=error_class)


def window(asked: DeadFilter) -> dict[str, Any]:
    """Return the range of times of a filter; every date that can be told where it names none."""
    first = {"$gte": asked.since or FIRST_DATE}
    return {**first, **({"$lte": LAST_DATE} if asked.until is None else {"$lt": asked.until})}
