"""Every use of PyMongo's private names, each with its reason. Check these when a new version is released."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from pymongo import MongoClient, UpdateMany, UpdateOne
from pymongo.errors import AutoReconnect

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def statement_of(write: UpdateOne | UpdateMany) -> dict[str, Any]:
    """Return the parts of a bulk update, for the in-memory stand-in. The classes have no public attributes."""
    many = isinstance(write, UpdateMany)
    return {"query": write._filter, "update": write._doc, "many": many, "upsert": bool(write._upsert)}


def has_buffered_change(stream: Any) -> bool:
    """Return whether a change stream has read another change. Asking for it would wait for the next batch."""
    return bool(stream._cursor._has_next())


class Client(MongoClient[dict[str, Any]]):
    """Extends private methods, because the driver has no public hooks. Without them, it behaves as the driver."""

    before_selecting: Callable[[], None] | None = None
    """Called before each server selection."""
    _inherited: tuple[object, ...] = ()

    def _get_topology(self) -> Any:
        if self.before_selecting is not None:
            self.before_selecting()
        return super()._get_topology()

    @contextmanager
    def _checkout(self, server: Any, session: Any) -> Iterator[Any]:  # type: ignore[override]
        """Drop the connections that were opened while a member was starting. The driver never gives them sessions."""
        with super()._checkout(server, session) as connection:
            if server.description.is_writable and not getattr(connection, "supports_sessions", True):
                raise AutoReconnect("the connection was opened before the server was ready")
            yield connection

    def _after_fork(self) -> None:
        """Keep the parent's topology alive: gevent's monkey patch fails on the dead weak proxies to it."""
        self._inherited = (*self._inherited, self._topology)
        super()._after_fork()


def options_of(session: object) -> object:
    """Return the options of a session's transaction, or None. They have no public form."""
    return getattr(getattr(session, "_transaction", None), "opts", None)


def set_write_concern(options: Any, concern: object) -> None:
    """Change the write concern of a transaction that has begun. The driver reads it at the commit."""
    options._write_concern = concern
