"""Durable bulk inserts that distinguish duplicates from failures."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne
from pymongo.errors import BulkWriteError

from outbox_core.engine.mongo.errors import (
    DUPLICATE_KEY,
    as_outbox_error,
    is_contention,
    is_permanent_rejection,
    server_error,
    translated,
)
from outbox_core.engine.mongo.internals import forget_refusals
from outbox_core.errors import InvalidInputError, TransientError

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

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
    *,
    ordered: bool = False,
) -> list[Rejection]:
    """Insert documents and return the rejections. If `ordered`, or in a transaction, the first one ends the insert.

    On return, all other documents are durable. A write concern error, an inconsistent response or a command-level
    failure raises TransientError. insert_one is avoided because it drops a write concern error that accompanies a
    duplicate key error.
    """
    ordered = ordered or session is not None
    with translated():
        try:
            collection.insert_many(documents, ordered=ordered, session=session)
        except BulkWriteError as error:
            if is_contention(error):
                raise
            forget_refusals(session)
            return _rejections(error, len(documents), ordered=ordered)
    return []


def insert_in_order(collection: Collection[dict[str, Any]], documents: Sequence[dict[str, Any]]) -> list[Rejection]:
    """Like `insert_all`, but no document becomes visible before an earlier one of its tenant.

    After a refusal, the tenant's remaining documents are skipped and reported as duplicates are.
    """
    remaining = list(enumerate(documents))
    rejections = []
    while remaining:
        stopped = insert_all(collection, [one for _, one in remaining], ordered=True)
        if not stopped:
            break
        (index, rejected), *remaining = remaining[stopped[0].index :]
        rejections.append(replace(stopped[0], index=index))
        skipped = {one["_id"] for _, one in remaining if one["tenant_id"] == rejected["tenant_id"]}
        if stopped[0].code == DUPLICATE_KEY:
            with translated():
                query = {"_id": {"$in": list(skipped)}, "tenant_id": rejected["tenant_id"]}
                skipped = {one["_id"] for one in collection.find(query, ["_id"]).hint([("_id", 1)])}
        rejections += [Rejection(at, DUPLICATE_KEY, ("_id",), "") for at, one in remaining if one["_id"] in skipped]
        remaining = [(at, one) for at, one in remaining if one["_id"] not in skipped]
    return rejections


def insert_if_missing(document: Mapping[str, Any]) -> UpdateOne:
    """Return the statement that inserts a tenant's document, unless its id exists."""
    key = {"_id": document["_id"], "tenant_id": document["tenant_id"]}
    return UpdateOne(key, {"$setOnInsert": document}, upsert=True)


def insert_missing(
    effects: Collection[dict[str, Any]], documents: Sequence[dict[str, Any]], session: ClientSession
) -> Container[int]:
    """Insert tasks without a duplicate key error, which would abort the transaction. Returns the new ones' indexes."""
    writes = list(map(insert_if_missing, documents))
    with translated():
        try:
            return effects.bulk_write(writes, session=session).upserted_ids or {}
        except BulkWriteError as error:
            for refusal in error.details.get("writeErrors", []):
                if is_permanent_rejection(refusal.get("code")):
                    task_id = documents[refusal["index"]]["event_id"]
                    # The driver's error quotes the document.
                    raise InvalidInputError(f"task {task_id} cannot be stored: {refusal['errmsg']:.300}") from None
            raise


def write_unless_duplicate(collection: Collection[dict[str, Any]], writes: Sequence[UpdateOne]) -> set[int]:
    """Apply independent updates, and return the positions of those that a unique index refused."""
    with translated():
        try:
            if writes:
                collection.bulk_write(writes, ordered=False)
        except BulkWriteError as error:
            if not only_duplicates(error):
                raise
            return {item["index"] for item in error.details["writeErrors"]}
    return set()


def upserted(
    collection: Collection[dict[str, Any]], updates: Mapping[str, Any], session: ClientSession | None = None
) -> list[Any]:
    """Upsert documents by id, and return them as they are afterwards. One takes one command, and more take two."""
    with translated():
        if len(updates) == 1:
            ((key, update),) = updates.items()
            return [
                collection.find_one_and_update({"_id": key}, update, upsert=True, return_document=True, session=session)
            ]
        collection.bulk_write(
            [UpdateOne({"_id": key}, one, upsert=True) for key, one in updates.items()], session=session
        )
        return list(collection.find({"_id": {"$in": list(updates)}}, session=session).batch_size(len(updates) + 1))


def only_duplicates(error: BulkWriteError) -> bool:
    """Return whether a bulk write was durable apart from duplicate keys."""
    codes = {item.get("code") for item in error.details.get("writeErrors", [])}
    return codes == {DUPLICATE_KEY} and not error.details.get("writeConcernErrors")


def _rejections(error: BulkWriteError, sent: int, *, ordered: bool) -> list[Rejection]:
    details = error.details
    errors = details.get("writeErrors", [])
    if details.get("writeConcernErrors"):
        raise TransientError("the documents were written, but not to a majority") from error
    if not errors or (not ordered and details.get("nInserted", 0) + len(errors) != sent):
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
