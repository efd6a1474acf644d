"""Durable bulk inserts that distinguish duplicates from failures."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from pymongo.errors import BulkWriteError

from outbox_core.adapters.mongo.errors import (
    DUPLICATE_KEY,
    as_outbox_error,
    is_contention,
    is_permanent_rejection,
    server_error,
    translated,
)
from outbox_core.domain.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pymongo.client_session import ClientSession
    from pymongo.collection import Collection


@dataclass(frozen=True, slots=True)
class Rejection:
    """A rejected document: its input position, the server's error code and the violated index."""

    index: int
    code: int
    key: tuple[str, ...]
    reason: str


def insert_all(
    collection: Collection[dict[str, Any]],
    documents: Sequence[dict[str, Any]],
    session: ClientSession | None = None,
) -> list[Rejection]:
    """Insert documents unordered and return the per-document rejections.

    On return, all other documents are durable. A write concern error, an inconsistent response or a command-level
    failure raises TransientError. insert_one is avoided because it drops a write concern error that accompanies a
    duplicate key error.
    """
    with translated():
        try:
            collection.insert_many(documents, ordered=session is not None, session=session)
        except BulkWriteError as error:
            if is_contention(error):
                raise
            return _rejections(error, len(documents), in_transaction=session is not None)
    return []


def _rejections(error: BulkWriteError, sent: int, *, in_transaction: bool) -> list[Rejection]:
    details = error.details
    errors = details.get("writeErrors", [])
    if details.get("writeConcernErrors"):
        raise TransientError("the documents were written, but not to a majority") from error
    if not errors or (not in_transaction and details.get("nInserted", 0) + len(errors) != sent):
        raise as_outbox_error(error) from error
    rejections = [
        Rejection(
            item["index"], item.get("code", 0), tuple(item.get("keyPattern", ())), str(item.get("errmsg", ""))[:300]
        )
        for item in errors
    ]
    for rejection in rejections:
        # mongos reports a shard's timeout or failover per document, although the document is not at fault.
        if rejection.code != DUPLICATE_KEY and not is_permanent_rejection(rejection.code):
            raise server_error(rejection.code, rejection.reason, f"write error {rejection.code}") from error
    return rejections
