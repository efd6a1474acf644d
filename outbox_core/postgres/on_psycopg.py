"""The outbox's own connections, on psycopg."""

from __future__ import annotations

import select
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Self

import psycopg
from psycopg import Error, Rollback, errors
from psycopg.conninfo import conninfo_to_dict as parse_url
from psycopg.rows import dict_row

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractContextManager

__all__ = ["DATA_ERRORS", "DriverConnection", "Error", "Rollback", "errors", "parse_url"]

DATA_ERRORS = (psycopg.DataError, UnicodeEncodeError)


class DriverConnection(psycopg.Connection[Any]):
    """A connection in autocommit mode."""

    @classmethod
    def open(cls, options: Mapping[str, Any]) -> Self:
        """Connect with libpq's options."""
        return cls.connect(autocommit=True, prepare_threshold=None, **options)

    def awaiting_answer(self) -> AbstractContextManager[None]:
        """Return the context of each wait for the server, for a subclass to override."""
        return nullcontext()

    def wait(self, *args: Any, **options: Any) -> Any:  # noqa: ANN401 - the driver's signature
        """Wait for the server. The driver calls this for all its I/O."""
        with self.awaiting_answer():
            return super().wait(*args, **options)

    def rows(self, statements: str, values: Mapping[str, object] | None = None) -> list[dict[str, Any]]:
        """Run statements in one round trip, and return the rows of the last."""
        cursor = psycopg.ClientCursor(self, row_factory=dict_row)
        cursor.execute(statements, values)
        while cursor.nextset():
            pass
        return cursor.fetchall() if cursor.rownumber is not None else []

    def reported(self, setting: str) -> object:
        """Return the value that the server has last reported for a setting."""
        return self.pgconn.parameter_status(setting.encode())

    def notified(self, timeout: float) -> set[str]:
        """Wait for notifications, and return their payloads."""
        payloads = self._received()
        if not payloads:  # No answer is due, so this wait is outside the driver.
            readable = select.poll()
            readable.register(self, select.POLLIN)
            readable.poll(timeout * 1_000)
        return payloads or self._received()

    def _received(self) -> set[str]:
        return {one.payload for one in self.notifies(timeout=0)}
