"""The outbox's own connections, on psycopg2. They add the parts of psycopg's interface that the store uses."""

from __future__ import annotations

import select
from contextlib import contextmanager, nullcontext
from functools import cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Self

import psycopg2
from psycopg2 import Error, errors
from psycopg2.extensions import TRANSACTION_STATUS_INERROR, connection, cursor
from psycopg2.extensions import parse_dsn as parse_url

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from contextlib import AbstractContextManager

__all__ = ["DATA_ERRORS", "DriverConnection", "Error", "Rollback", "errors", "parse_url"]

DATA_ERRORS = (psycopg2.DataError, ValueError)

_LOST = 2
"""The value of `closed` if the connection was not closed by its owner."""


class Rollback(Exception):  # noqa: N818 - psycopg's name
    """Never raised, because psycopg2 has no such exception."""


_WAITING_METHODS = ("execute", "executemany", "callproc", "copy_from", "copy_to", "copy_expert")


def _awaiting_answer(method: Callable[..., object]) -> Callable[..., object]:
    def call(self: Any, /, *args: object, **options: object) -> object:  # noqa: ANN401 - a cursor of any class
        with self.connection.awaiting_answer():
            return method(self, *args, **options)

    return call


@cache
def _awaiting_answers(base: type) -> type:
    """Return a subclass of a cursor class that tells its connection of each wait."""
    return type(base.__name__, (base,), {name: _awaiting_answer(getattr(base, name)) for name in _WAITING_METHODS})


class DriverConnection(connection):
    """A connection in autocommit mode."""

    @classmethod
    def open(cls, options: Mapping[str, Any]) -> Self:
        """Connect with libpq's options."""
        opened: Self = psycopg2.connect(connection_factory=cls, **options)
        opened.autocommit = True
        return opened

    @property
    def broken(self) -> bool:
        """Whether the connection was lost."""
        return bool(self.closed == _LOST)

    def awaiting_answer(self) -> AbstractContextManager[None]:
        """Return the context of each wait for the server, for a subclass to override."""
        return nullcontext()

    def cursor(self, name: str | None = None, cursor_factory: Any = None, *args: Any, **options: Any) -> Any:  # noqa: ANN401
        """Return a cursor whose statements run in `awaiting_answer`."""
        factory = _awaiting_answers(cursor_factory or self.cursor_factory or cursor)
        return super().cursor(name, factory, *args, **options)

    def rows(self, statements: str, values: Mapping[str, object] | None = None) -> list[dict[str, Any]]:
        """Run statements in one round trip, and return the rows of the last."""
        with self.cursor() as cursor:
            cursor.execute(statements, values)
            names = [column.name for column in cursor.description or ()]
            return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()] if names else []

    def reported(self, setting: str) -> object:
        """Return the value that the server has last reported for a setting."""
        return self.info.parameter_status(setting)

    def notified(self, timeout: float) -> set[str]:
        """Wait for notifications, and return their payloads."""
        if not self.notifies:
            readable = select.poll()
            readable.register(self, select.POLLIN)
            readable.poll(timeout * 1_000)
            self.poll()
        payloads = {one.payload for one in self.notifies}
        self.notifies.clear()
        return payloads

    @contextmanager
    def transaction(self) -> Iterator[SimpleNamespace]:
        """Commit at the end of the block, unless it raises or sets `force_rollback`."""
        block = SimpleNamespace(force_rollback=False)
        self.rows("BEGIN")
        try:
            yield block
        except BaseException:
            block.force_rollback = True
            raise
        finally:
            self._end(block.force_rollback or self.info.transaction_status == TRANSACTION_STATUS_INERROR)

    def _end(self, rollback: bool) -> None:  # noqa: FBT001 - its only argument
        if not rollback:
            self.rows("COMMIT")
            return
        try:
            self.rows("ROLLBACK")
        except Error:  # The block's own error is the one to report.
            if not self.broken:  # Closing it would hide that it was lost.
                self.close()
