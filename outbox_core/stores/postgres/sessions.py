"""Callers' connections: check that a call can be stored in one, and run the insert."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.stores.postgres.database import Queries


class CallersConnections:
    """Runs `statement`, with one value for each row in place of `{values}`, in callers' transactions."""

    def __init__(self, query: Queries, statement: str) -> None:
        self._query = query
        self._statement = statement

    def insert(self, session: Any, payloads: Sequence[str]) -> None:  # noqa: ANN401 - any library's connection
        if not hasattr(session, "cursor"):
            raise InvalidInputError(f"session: expected a connection, not a {type(session).__name__}")
        with session.cursor() as cursor:
            cursor.execute(self._statement.format(values=", ".join(["(%s)"] * len(payloads))), list(payloads))
