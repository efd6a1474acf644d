"""How the in-memory store treats an application's PyMongo sessions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NoReturn, cast

from outbox_core.engine.mongo.internals import TransactionEnd
from outbox_core.engine.mongo.sessions import CallersSessions, Wrapper, unwrapped
from outbox_core.errors import InvalidInputError
from outbox_core.local.memory.driver import Session

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from pymongo import MongoClient
    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.common.system import Clock
    from outbox_core.local.memory.driver import Client


class NoSessions(CallersSessions):
    """Refuses them, because data in memory would not last as long as what the application commits."""

    def validate(self, session: object) -> NoReturn:
        raise InvalidInputError(
            f"session: the in-memory store does not support sessions, got {type(session).__name__}; "
            "append with run_in_transaction, or in a bot with run.transaction.append"
        )


class LinkedSessions(CallersSessions):
    """For tests. Gives each of the application's transactions one in memory, which commits or aborts with it."""

    def __init__(self, database: Database[dict[str, Any]], clock: Clock, after_commit: Callable[[], None]) -> None:
        super().__init__(database, clock)
        self._client = cast("Client", database.client)
        self._after_commit = after_commit
        self._open: dict[TransactionEnd, _LinkedSession] = {}

    def validate(self, session: object) -> ClientSession:
        """Check the transaction's options as in production, and return the in-memory session to write in."""
        real = unwrapped(super().validate(session))
        with self._client.storage.lock:
            end = TransactionEnd.of(real)
            if end not in self._open:
                self._open[end] = _LinkedSession(self._client, real)
                end.committed.append(lambda: self._open.pop(end).commit_transaction())
                end.committed.append(self._after_commit)
                end.failed.append(lambda: self._open.pop(end).abort_transaction())
            return cast("ClientSession", self._open[end])

    def _servers_default(self) -> Mapping[str, Any]:
        return {"w": "majority"}

    def _require_same_servers(self, client: MongoClient[Any]) -> None:
        """Accept any cluster, because nothing is written to it."""


class _LinkedSession(Session, Wrapper):
    def __init__(self, client: Client, real: object) -> None:
        super().__init__(client)
        self.target = real
        self.start_transaction()
