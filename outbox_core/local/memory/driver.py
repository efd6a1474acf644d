"""Stand-ins for PyMongo's client, session and database, on the in-memory storage."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Self

from pymongo.errors import OperationFailure

from outbox_core.engine.mongo.client import CODEC
from outbox_core.local.memory.collection import Collection
from outbox_core.local.memory.database import MemoryTransaction, aborted

if TYPE_CHECKING:
    from collections.abc import Iterator

    from bson import CodecOptions

    from outbox_core.local.memory.collection import Cursor
    from outbox_core.local.memory.database import MemoryDatabase
    from outbox_core.local.memory.values import Document


class Session:
    """A session. As in MongoDB, a transaction's snapshot is taken by its first operation."""

    in_memory = True

    def __init__(self, client: Client) -> None:
        self.client = client
        self.in_transaction = False
        self._transaction: MemoryTransaction | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.abort_transaction()

    def abort_transaction(self) -> None:
        self.kill()
        self.in_transaction = False

    def kill(self) -> None:
        """Abort the transaction, as a server does when it has been open for too long."""
        with self.client.storage.lock:
            if self._transaction is not None:
                self._transaction.abort()

    def start_transaction(self, **_options: object) -> None:
        self.in_transaction = True
        self._transaction = None

    def commit_transaction(self) -> None:
        with self.client.storage.lock, self.operation() as transaction:
            self.in_transaction = False
            if transaction is not None:
                transaction.commit()

    @contextmanager
    def operation(self) -> Iterator[MemoryTransaction | None]:
        """Yield the open transaction, if there is one. An error in the block aborts it."""
        if not self.in_transaction:
            yield None
            return
        transaction = self._transaction = self._transaction or MemoryTransaction(self.client.storage)
        if transaction.is_aborted:
            raise aborted("the transaction has been aborted")
        try:
            yield transaction
        except OperationFailure:
            transaction.abort()
            raise


class Client:
    """A client of a replica set with one database."""

    def __init__(self, storage: MemoryDatabase) -> None:
        self.storage = storage

    def start_session(self, **_options: object) -> Session:
        return Session(self)

    def get_database(self, _name: str, **_options: object) -> Database:
        return Database(self)

    def server_info(self) -> Document:
        return {"versionArray": [8, 0]}


class Database:
    """A database handle. Read and write concerns make no difference to a single copy in memory."""

    name = "memory"
    write_concern = None

    def __init__(self, client: Client, codec_options: CodecOptions[Any] = CODEC) -> None:
        self.client = client
        self.codec_options = codec_options

    def __getitem__(self, name: str) -> Collection:
        return self.get_collection(name)

    def get_collection(self, name: str, **options: Any) -> Collection:
        return Collection(self, self.client.storage, name, options.get("codec_options", self.codec_options))

    def with_options(self, **options: Any) -> Database:
        return Database(self.client, options.get("codec_options", self.codec_options))

    def aggregate(self, pipeline: list[Document], **options: Any) -> Cursor:
        if "$currentOp" in pipeline[0]:  # No client in memory says which worker it belongs to.
            pipeline = [{"$match": {"_id": {"$in": []}}}]
        return self[""].aggregate(pipeline, **options)

    def command(self, name: str, collection: str = "", **options: Any) -> Document:
        if name == "hello":
            return {"setName": self.name, "localTime": self.client.storage.clock.now()}
        if name != "update":
            raise NotImplementedError(f"the command {name}")
        for index, statement in enumerate(options["updates"]):
            try:
                self[collection].update_many(statement["q"], statement["u"], session=options["session"])
            except NotImplementedError:  # MongoDB refuses an unknown operator as an error of its statement.
                return {"writeErrors": [{"index": index}]}
        return {}
