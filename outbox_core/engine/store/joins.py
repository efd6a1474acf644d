"""Run an aggregation on documents that the caller supplies, to join stored documents to them in one command."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from pymongo.command_cursor import CommandCursor
    from pymongo.database import Database

_UNSHARDED = "schema_versions"


def aggregate_given(
    database: Database[Any],
    documents: object,
    stages: Sequence[Mapping[str, Any]],
    **options: Any,  # noqa: ANN401 - those of `aggregate`
) -> CommandCursor[Any]:
    """Run stages on `documents`, an expression for an array, as after a `$documents` stage.

    Before MongoDB 8.0, mongos runs `$documents` itself and then refuses `$lookup`, which must run on a shard. This
    pipeline therefore begins in a collection. It reads nothing there, and `$facet` returns one document even so.
    """
    start: list[Mapping[str, Any]] = [
        {"$match": {"_id": {"$in": []}}},
        {"$facet": {"given": [{"$limit": 1}]}},
        {"$project": {"given": documents}},
        {"$unwind": "$given"},
        {"$replaceWith": "$given"},
    ]
    return database[_UNSHARDED].aggregate([*start, *stages], **options)
