"""Find the `atomic()` block that a call joins."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db import connection as default_connection
from django.db.backends.base.base import BaseDatabaseWrapper

from outbox_core.common.django_threads import own_blocks
from outbox_core.django.conf import database_alias, has_table_of_calls, is_testing
from outbox_core.django.internals import entered_connections
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.run.running import assigned
from outbox_core.errors import InvalidInputError
from outbox_core.tasks import framework
from outbox_core.tasks.framework import AfterCommit, Framework
from outbox_core.tasks.sending.after_commit import PendingRows

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime


def detached(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a function so that its calls join no `atomic()` block."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with assigned(framework.detached, True):
            return function(*args, **kwargs)

    return call


def _defer(connection: Any, store: Store, runtime: Runtime, payloads: Sequence[str]) -> None:
    if not connection.commit_on_exit:  # Django would not call the function at a manual commit.
        raise InvalidInputError("on SQLite and MySQL, calls in `atomic()` need autocommit; make them after `commit()`")
    connection.on_commit(PendingRows(store, runtime, payloads))


def pending_rows(connection: Any) -> list[PendingRows]:
    """Return the work that waits in memory for a connection's commit."""
    hooks = [hook for _savepoints, hook, _robust in connection.run_on_commit]
    return [hook for hook in hooks if isinstance(hook, PendingRows) and hook.payloads]


class Django(Framework):
    """Implements `Framework`. Django has a connection for each thread, and another inside an event loop."""

    def __init__(self) -> None:
        self.alias = database_alias()
        self._collect: Callable[[], object] | None = None
        self._enclosing: Sequence[object] = ()

    @property
    def is_testing(self) -> bool:  # noqa: D102 - see Framework
        return is_testing()

    @property
    def has_kit(self) -> bool:  # noqa: D102 - see Framework
        return self._collect is not None

    @property
    def joins_default_database(self) -> bool:  # noqa: D102 - see Framework
        return bool(self.alias == DEFAULT_DB_ALIAS)

    @property
    def stores_after_commit(self) -> bool:  # noqa: D102 - see Framework
        return not has_table_of_calls(self.alias)

    def transaction(self) -> object:  # noqa: D102 - see Framework
        connection = connections[self.alias]
        if self._in_own_block(connection) and not framework.detached.get():
            return AfterCommit(partial(_defer, connection)) if self.stores_after_commit else connection
        if self._collect is not None:
            self._collect()
        return None

    def adapted(self, session: object) -> object:  # noqa: D102 - see Framework
        connection = connections[DEFAULT_DB_ALIAS] if session is default_connection else session
        if not isinstance(connection, BaseDatabaseWrapper):
            return session
        if not self.stores_after_commit or has_table_of_calls(connection.alias):
            return session
        if connection.alias != self.alias:
            raise InvalidInputError(f"session: the outbox uses DATABASES[{self.alias!r}], not {connection.alias!r}")
        if not connection.in_atomic_block:
            raise InvalidInputError("session: it is outside a transaction; use Django's `transaction.atomic()`")
        return AfterCommit(partial(_defer, connection))

    def commit_hooks(self) -> int:  # noqa: D102 - see Framework
        return len(connections[self.alias].run_on_commit)

    def has_open_block(self) -> bool:  # noqa: D102 - see Framework
        return super().has_open_block() or any(map(self._in_own_block, connections.all(initialized_only=True)))

    def unjoined_block(self) -> str:  # noqa: D102 - see Framework
        for connection in filter(self._in_own_block, entered_connections()):
            if connection.alias == self.alias:
                return "an atomic() block that another thread or an event loop cannot use"
            return f"an atomic() block of DATABASES[{connection.alias!r}], while the outbox uses {self.alias!r}"
        own = connections[self.alias]
        is_manual = own.connection is not None and not own.autocommit and not own.in_atomic_block
        return "a transaction without autocommit or atomic()" if is_manual else ""

    def transaction_check(self, session: object, is_missing: Callable[[], bool]) -> Callable[[], bool]:  # noqa: D102 - see Framework
        connection = connections[self.alias]
        is_own = isinstance(session, AfterCommit) or id(session) == id(connection)
        if not connection.in_atomic_block or not is_own:
            return is_missing
        return partial(self._is_open, connection.run_on_commit, is_missing)

    def _is_open(self, hooks: object, is_missing: Callable[[], bool]) -> bool:
        """Each transaction has a new list of hooks. The rollback of a savepoint makes one too."""
        connection = connections[self.alias]
        return self._in_own_block(connection) and (connection.run_on_commit is hooks or is_missing())

    def _in_own_block(self, connection: Any) -> bool:
        return any(block not in self._enclosing for block in own_blocks(connection))

    @contextmanager
    def joined(self, session: object) -> Iterator[object]:  # noqa: D102 - see Framework
        if session is not None or in_event_loop():  # Django refuses queries there.
            yield session
            return
        connection = connections[self.alias]
        was_closed = connection.connection is None
        try:
            with transaction.atomic(self.alias, savepoint=False):
                yield connection
        finally:
            if was_closed:  # Nothing else closes the connection of a thread that serves `adelay`.
                connection.close()

    @contextmanager
    def under_kit(self, collect: Callable[[], object]) -> Iterator[None]:  # noqa: D102 - see Framework
        previous = (self._collect, self._enclosing)
        self._collect = collect
        self._enclosing = tuple(connections[self.alias].atomic_blocks)
        try:
            yield
        finally:
            self._collect, self._enclosing = previous

    def _only_test_is_open(self, connection: Any) -> bool:
        return connection.in_atomic_block and not connection.needs_rollback and not self._in_own_block(connection)

    def store_enclosed(self) -> bool:  # noqa: D102 - see Framework
        connection = connections[self.alias]
        if not self._only_test_is_open(connection):
            return False
        # They stay in Django's list, because `captureOnCommitCallbacks` remembers a position in it.
        pending = pending_rows(connection)
        for store in pending:
            store()
        return bool(pending)

    def remove_enclosed(self, schema: str, payloads: Sequence[str]) -> list[tuple[int, str]]:  # noqa: D102 - see Framework
        connection = connections[self.alias]
        if self.stores_after_commit or not self._only_test_is_open(connection):
            return []
        delete = f'DELETE FROM "{schema}".calls WHERE payload = ANY(%s) RETURNING id, payload'  # noqa: S608 - validated
        # The driver's cursor, so that `assertNumQueries` does not count this.
        with connection.connection.cursor() as cursor:
            cursor.execute(delete, [list(payloads)])
            return list(cursor.fetchall())
