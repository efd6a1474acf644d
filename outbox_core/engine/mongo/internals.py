"""Every use of PyMongo's private names, each with its reason. Check these when a new version is released."""

from __future__ import annotations

import asyncio
import inspect
import math
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import MongoClient, UpdateMany, UpdateOne, _csot
from pymongo.errors import AutoReconnect, OperationFailure, ServerSelectionTimeoutError

from outbox_core.common.wait_budget import allowed_wait, counted_wait, has_budget, is_spent, renew_budget
from outbox_core.engine.mongo.errors import is_lock_timeout, refusals_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_COMMITTED = 4
"""The driver's `_TxnState.COMMITTED`, whose module differs between versions."""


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
    around_write: Callable[[Client, object, str, Callable[[], Any]], Any] | None = None
    """Makes each write. It gets the client, the session, the name of the operation, and a function that writes."""
    should_compress: Callable[[], bool] | None = None
    """Decides for each command whether to use the negotiated compression. The server replies in kind."""
    _inherited: tuple[object, ...] = ()

    def _get_topology(self) -> Any:
        if self.before_selecting is not None:
            self.before_selecting()
        return super()._get_topology()

    def _select_server(self, *args: Any, **kwargs: Any) -> Any:
        """The driver would look for a primary until a command's time limit, which is hours for a scan or an index."""
        longest_s = 2 * (self.options.timeout or math.inf)
        if (_csot.remaining() or 0) <= longest_s:
            return super()._select_server(*args, **kwargs)
        with pymongo.timeout(longest_s):
            return super()._select_server(*args, **kwargs)

    def _retry_internal(self, *args: Any, **kwargs: Any) -> Any:
        """Every read, write, commit and abort passes here, so this applies the wait budget of an application's call."""
        if not has_budget():
            return super()._retry_internal(*args, **kwargs)
        is_abort = kwargs.get("operation") == "abortTransaction"
        if is_spent() and not is_abort:  # However short its timeout, a search for a server takes half a second.
            raise ServerSelectionTimeoutError("it has not answered within twice OUTBOX_OP_TIMEOUT")
        seconds = allowed_wait(self.options.timeout or math.inf, is_abort=is_abort)
        try:
            with counted_wait(), pymongo.timeout(seconds):
                return super()._retry_internal(*args, **kwargs)
        except OperationFailure as error:
            if is_lock_timeout(error):  # The server answers, and the call must outlast the schema change.
                renew_budget()
            raise

    def _retryable_write(
        self, retryable: Any, func: Any, session: Any, operation: str, *args: Any, **kwargs: Any
    ) -> Any:
        """All acknowledged writes pass here. A command listener could not stop one, and would slow every command."""
        write = partial(super()._retryable_write, retryable, func, session, operation, *args, **kwargs)
        if self.around_write is None:
            return write()
        return self.around_write(self, session_or_bound(self, session), operation, write)

    def _retryable_read(
        self, func: Any, read_pref: Any, session: Any, operation: str, *args: Any, **kwargs: Any
    ) -> Any:
        """The driver sends `Database.command`, and pipelines with `$merge` or `$out`, as reads."""
        if getattr(getattr(func, "__self__", None), "_performs_write", False):
            self._before_command(session, "update")
        elif kwargs.get("is_run_command"):
            self._before_command(session, operation)
        return super()._retryable_read(func, read_pref, session, operation, *args, **kwargs)

    def _conn_for_reads(self, read_preference: Any, session: Any, operation: str) -> Any:
        """Earlier versions of the driver, such as 4.13, send `Database.command` through this method instead."""
        self._before_command(session, operation)
        return super()._conn_for_reads(read_preference, session, operation)

    def _before_command(self, session: Any, operation: str) -> None:
        """Show `around_write` a command for which the application has chosen no session."""
        if self.around_write is not None and _chosen_session(self, session) is None:
            self.around_write(self, None, operation, lambda: None)

    @contextmanager
    def _checkout(self, server: Any, session: Any) -> Iterator[Any]:  # type: ignore[override]
        """Drop the connections that were opened while a member was starting. The driver never gives them sessions."""
        with super()._checkout(server, session) as connection:
            if server.description.is_writable and not getattr(connection, "supports_sessions", True):
                raise AutoReconnect("the connection was opened before the server was ready")
            yield self._with_compression(connection)

    @contextmanager
    def _conn_from_server(self, *args: Any) -> Iterator[Any]:  # type: ignore[override]
        """Later versions of the driver, such as 4.20, do not call `_checkout` for reads."""
        with super()._conn_from_server(*args) as (connection, read_preference):
            yield self._with_compression(connection), read_preference

    def _with_compression(self, connection: Any) -> Any:
        if self.should_compress is not None:
            negotiated = vars(connection).setdefault("outbox_compression", connection.compression_context)
            connection.compression_context = negotiated if self.should_compress() else None
        return connection

    def _after_fork(self) -> None:
        """Keep the parent's topology alive: gevent's monkey patch fails on the dead weak proxies to it."""
        self._inherited = (*self._inherited, self._topology)
        super()._after_fork()


def before_async_writes(client: Any, before: Callable[[object, object, str], None]) -> None:
    """Call `before(client, session, operation)` before the writes and commands of an application's AsyncMongoClient.

    The replaced methods are those that `Client` extends for the same purpose.
    """
    if "_retryable_write" in vars(client):
        return

    def write(retryable: Any, func: Any, session: Any, operation: str, *args: Any, **kwargs: Any) -> Any:
        before(client, _chosen_session(client, session), operation)
        return type(client)._retryable_write(client, retryable, func, session, operation, *args, **kwargs)

    def read(func: Any, read_pref: Any, session: Any, operation: str, *args: Any, **kwargs: Any) -> Any:
        if getattr(getattr(func, "__self__", None), "_performs_write", False):
            before(client, _chosen_session(client, session), "update")
        elif kwargs.get("is_run_command"):
            before(client, _chosen_session(client, session), operation)
        return type(client)._retryable_read(client, func, read_pref, session, operation, *args, **kwargs)

    def connect(read_preference: Any, session: Any, operation: str) -> Any:
        before(client, _chosen_session(client, session), operation)
        return type(client)._conn_for_reads(client, read_preference, session, operation)

    vars(client).update(_retryable_write=write, _retryable_read=read, _conn_for_reads=connect)


def _chosen_session(client: Any, session: Any) -> Any:
    """Return the session that the application has chosen for a command, or None if the driver has lent one."""
    chosen = session_or_bound(client, session)
    return None if getattr(chosen, "_implicit", False) else chosen


def session_or_bound(client: Any, session: Any) -> Any:
    """Return `session`, or else the one that `ClientSession.bind` has made the default, or None."""
    return client._get_bound_session() if session is None and hasattr(MongoClient, "_get_bound_session") else session


def options_of(session: object) -> object:
    """Return the options of a session's transaction, or None. They have no public form."""
    return getattr(getattr(session, "_transaction", None), "opts", None)


def is_starting(session: object) -> bool:
    """Return whether a session's transaction has sent no command yet. `in_transaction` does not tell."""
    return bool(getattr(session, "_starting_transaction", False))


def is_committed(session: object) -> bool:
    """Return whether a session's last transaction was told to commit. `in_transaction` is also false after an abort."""
    return getattr(getattr(session, "_transaction", None), "state", None) == _COMMITTED


@contextmanager
def noting_refusals(session: Any) -> Iterator[list[str]]:
    """Yield a list that collects the `refusals_in` a session's replies. A listener needs a new client."""
    refusals: list[str] = []
    process = getattr(session, "_process_response", None)
    if process is None:  # The in-memory stand-in.
        yield refusals
        return

    def note_and_process(reply: Mapping[str, Any]) -> None:
        refusals.extend(refusals_in(reply))
        process(reply)

    session._process_response = note_and_process
    session.outbox_refusals = refusals
    try:
        yield refusals
    finally:
        del session._process_response, session.outbox_refusals


def forget_refusals(session: object) -> None:
    """Note that the outbox itself has caught the session's refusals, so that its transaction may be repeated."""
    getattr(session, "outbox_refusals", []).clear()


def note_aborted(session: Any) -> None:
    """Tell the driver that the server has aborted a session's transaction, so that it sends no command to do so."""
    if options_of(session) is not None:
        session._transaction.reset()


def set_write_concern(options: Any, concern: object) -> None:
    """Change the write concern of a transaction that has begun. The driver reads it at the commit."""
    options._write_concern = concern


class TransactionEnd:
    """Calls functions when a session's transaction ends.

    The driver has no hook for that. Until then, two methods of this one session are replaced. The driver's context
    managers and `with_transaction` call them too.
    """

    def __init__(self, session: Any) -> None:
        self.committed: list[Callable[[], None]] = []
        self.failed: list[Callable[[], None]] = []
        self.staged: dict[str, list[Any]] = {}
        """The events that the transaction has staged, by tenant."""
        self._session = session
        end = self._end_async if inspect.iscoroutinefunction(session.commit_transaction) else self._end
        session.commit_transaction = partial(end, session.commit_transaction, self.committed)
        session.abort_transaction = partial(end, session.abort_transaction, self.failed)
        session.outbox_end = self

    @classmethod
    def of(cls, session: Any) -> TransactionEnd:
        """Return the one for the session's open transaction."""
        return vars(session).get("outbox_end") or cls(session)

    def _end(self, method: Callable[[], None], on_success: list[Callable[[], None]]) -> None:
        callbacks = self.failed
        self._restore()
        try:
            method()
            callbacks = on_success
        finally:
            for callback in callbacks:
                callback()

    async def _end_async(self, method: Callable[[], Any], on_success: list[Callable[[], None]]) -> None:
        callbacks = self.failed
        self._restore()
        try:
            await method()
            callbacks = on_success
        finally:
            for callback in callbacks:
                await asyncio.to_thread(callback)

    def _restore(self) -> None:
        for name in ("commit_transaction", "abort_transaction", "outbox_end"):
            vars(self._session).pop(name, None)
