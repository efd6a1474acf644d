"""Check that a caller's client reaches the outbox's replica set or sharded cluster.

Names cannot prove it: routers report none, two replica sets can have the same ones, and a restored snapshot has the
ids of its original. Two clients match if they reach one server process, or if one reads what the other just wrote.
"""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4

from pymongo.errors import OperationFailure

from outbox_core.engine.model.stored_values import StoredValue
from outbox_core.engine.mongo.client import LOCAL, database_of, estimated_now
from outbox_core.engine.mongo.errors import REFUSALS, translated
from outbox_core.engine.store.results_codec import RESULTS, value_document
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from pymongo import MongoClient
    from pymongo.database import Database

_MARKER_KEPT = timedelta(hours=1)
"""When a marker expires if its process dies before deleting it."""


class _Server(NamedTuple):
    """The server that answers a client. A router has no set name and no members."""

    set_name: str
    members: frozenset[str]
    process_id: object

    def __str__(self) -> str:
        return f"{self.set_name} ({', '.join(sorted(self.members))})" if self.set_name else "a sharded cluster"


def require_same_cluster(database: Database[dict[str, Any]], client: MongoClient[Any]) -> bool:
    """Raise InvalidInputError if the client reaches other data than `database`. May raise TransientError.

    Returns False if only the names could be compared, because a user lacks access to the marker.
    """
    with translated():
        theirs = _server(client)
        ours = _server(database.client)
        if theirs.set_name != ours.set_name or (ours.members and theirs.members.isdisjoint(ours.members)):
            raise InvalidInputError(
                f"session: its client is connected to {theirs}, the outbox to {ours}; a transaction cannot span the two"
            )
        if ours.process_id is not None and ours.process_id == theirs.process_id:
            return True
        try:
            shared = _reads_marker(database, client)
        except OperationFailure as error:
            if error.code not in REFUSALS:
                raise
            return False
    if not shared:
        raise InvalidInputError(
            f"session: its client is connected to {theirs} that is not the outbox's; a transaction cannot span the "
            "two, so use a client of the cluster in OUTBOX_MONGO_URL"
        )
    return True


def _server(client: MongoClient[Any]) -> _Server:
    hello = client.admin.command("hello")
    process_id = hello.get("topologyVersion", {}).get("processId")
    return _Server(str(hello.get("setName", "")), frozenset(hello.get("hosts", ())), process_id)


def _reads_marker(database: Database[dict[str, Any]], client: MongoClient[Any]) -> bool:
    """Write a marker with the outbox's client, and look for it with the caller's, outside its transaction."""
    key = f"outbox-marker-{uuid4().hex}"
    theirs = database_of(client, database.name)

    def is_found() -> bool:
        """Use a command, because `find_one` would join the transaction of an asynchronous step."""
        reply = theirs.command("find", RESULTS, filter={"_id": key}, readConcern=LOCAL.document)
        return bool(reply["cursor"]["firstBatch"])

    is_found()  # A user who may not read is refused before anything is written.
    database[RESULTS].insert_one(value_document(key, StoredValue("", ""), estimated_now(database), _MARKER_KEPT))
    found = is_found()
    database[RESULTS].delete_one({"_id": key})
    return found
