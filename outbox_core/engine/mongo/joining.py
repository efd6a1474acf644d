"""Make the application's reads without `session=` join the transaction that the outbox has opened for it.

Such a read would otherwise miss the transaction's writes, and a concurrent change of what it has read would cause no
conflict. The outbox's own handles are the driver's plain ones, because the store reads beside a transaction on purpose.
"""

# ruff: noqa: ANN401 - the wrappers take and return whatever the driver's methods do

from __future__ import annotations

from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any, TypeVar

from pymongo import IndexModel
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.asynchronous.database import AsyncDatabase
from pymongo.collection import Collection
from pymongo.database import Database

from outbox_core.engine.mongo.internals import Client, session_or_bound
from outbox_core.engine.mongo.write_checks import checked_session
from outbox_core.errors import ContentionError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

_T = TypeVar("_T")

_READS = {"find": 20, "find_raw_batches": 20, "aggregate": 1, "count_documents": 1, "distinct": 2}
"""A collection's methods that read, with the position of their parameter `session`. `find_one` calls `find`."""

_SERVERS_DATABASES = frozenset({"admin", "config", "local"})
_NOT_IN_TRANSACTION = frozenset({
    "$changeStream", "$collStats", "$currentOp", "$indexStats", "$listLocalSessions", "$listSearchIndexes",
    "$listSessions", "$merge", "$out", "$planCacheStats", "$search", "$searchMeta", "$unionWith", "$vectorSearch",
})  # fmt: skip
"""The stages that MongoDB does not run in a transaction."""


def _joining(read: Callable[..., Any], position: int) -> Callable[..., Any]:
    """Wrap a method of a collection or a database, so that its `session` defaults to that of the transaction."""

    @wraps(read)
    def method(self: Any, *args: Any, **options: Any) -> Any:
        database = self.database if isinstance(self, Collection | AsyncCollection) else self
        session = checked_session(database.client)
        given = args[position] if len(args) > position else options.get("session")
        if session is None or session_or_bound(database.client, given) is not None:
            return read(self, *args, **options)
        pipeline = options.get("pipeline", args[0] if args else ()) if read.__name__ == "aggregate" else ()
        is_servers = database.name in _SERVERS_DATABASES or self.name.startswith("system.")
        if is_servers or options.get("cursor_type") or not _can_join(pipeline):
            return read(self, *args, **options)
        vars(session).setdefault("outbox_read", set()).add(f"{database.name}.{self.name}")
        if len(args) > position:
            return read(self, *args[:position], session, *args[position + 1 :], **options)
        return read(self, *args, **{**options, "session": session})

    return method


def _can_join(pipeline: Iterable[Mapping[str, Any]]) -> bool:
    return not isinstance(pipeline, list) or all(map(_NOT_IN_TRANSACTION.isdisjoint, pipeline))


def _as_joining(handle: _T) -> _T:
    """Change the class of a new handle, because the driver creates handles only of its own classes."""
    kind: Any = _JoiningDatabase if isinstance(handle, Database) else _JoiningCollection
    handle.__class__ = kind
    return handle


def _returning_joining(create: Callable[..., Any]) -> Any:
    return wraps(create)(lambda *args, **options: _as_joining(create(*args, **options)))


class _JoiningCollection(Collection[Any]):
    __getitem__ = _returning_joining(Collection.__getitem__)
    with_options = _returning_joining(Collection.with_options)

    def create_index(self, keys: Any, session: Any = None, comment: Any = None, **options: Any) -> str:
        create = partial(super().create_index, keys, session, comment, **options)
        return self._build([IndexModel(keys, **options)], create)

    def create_indexes(self, indexes: Sequence[IndexModel], *args: Any, **options: Any) -> list[str]:
        return self._build(indexes, partial(super().create_indexes, indexes, *args, **options))

    def _build(self, indexes: Sequence[IndexModel], create: Callable[[], _T]) -> _T:
        """Build a new index of a collection that the transaction has read only after aborting the transaction.

        MongoDB would wait for the transaction to end. The body runs again, as after a conflict, and finds the index.
        """
        own = checked_session(self.database.client)
        if self.full_name not in getattr(own, "outbox_read", ()):
            return create()
        existing = self.index_information()
        if not existing or all(index.document["name"] in existing for index in indexes):
            return create()
        own.abort_transaction()
        create()
        raise ContentionError(f"an index of {self.full_name} had to be built outside the transaction")


class _JoiningDatabase(Database[Any]):
    __getitem__ = _returning_joining(Database.__getitem__)
    create_collection = _returning_joining(Database.create_collection)
    get_collection = _returning_joining(Database.get_collection)
    with_options = _returning_joining(Database.with_options)


class JoiningClient(Client):
    """The outbox's client. Its methods return handles for the application, and `database_of` returns the store's."""

    __getitem__ = _returning_joining(Client.__getitem__)
    get_database = _returning_joining(Client.get_database)
    get_default_database = _returning_joining(Client.get_default_database)


def _join_reads(collection_class: Any, database_class: Any) -> None:
    for name, position in _READS.items():
        setattr(collection_class, name, _joining(getattr(collection_class, name), position))
    database_class.aggregate = _joining(database_class.aggregate, _READS["aggregate"])


_join_reads(_JoiningCollection, _JoiningDatabase)


def for_application(database: Database[Any]) -> Database[Any]:
    """Return a handle with the same options, whose reads join the current transaction if the client is the outbox's."""
    return _as_joining(database.with_options()) if isinstance(database.client, JoiningClient) else database


@cache
def join_async_reads() -> None:
    """Extend the driver's asynchronous classes, because the application has created its client and handles itself."""
    _join_reads(AsyncCollection, AsyncDatabase)
