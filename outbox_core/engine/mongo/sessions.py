"""Callers' sessions: check that an event can safely be appended in one, and adapt an asynchronous one.

For an AsyncMongoClient, the outbox runs in a thread and passes each command in the session to the caller's event loop.
Validation and error handling therefore exist once.

A caller's client must reach the outbox's replica set or sharded cluster. Names cannot prove that: routers report none,
two replica sets can have the same ones, and a restored snapshot has the ids of its original. Two clients match if they
reach one server process, or if one reads what the other just wrote.
"""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast
from uuid import uuid4
from weakref import WeakSet

from pymongo.asynchronous.client_session import AsyncClientSession
from pymongo.asynchronous.client_session import TransactionOptions as AsyncTransactionOptions  # type: ignore[attr-defined]
from pymongo.client_session import ClientSession, TransactionOptions  # type: ignore[attr-defined] # exported, unseen by mypy
from pymongo.errors import OperationFailure
from pymongo.read_preferences import Primary
from pymongo.write_concern import WriteConcern

from outbox_core.common.django_schemas import in_callers_schema
from outbox_core.common.process import PerProcess
from outbox_core.common.wait_budget import queued
from outbox_core.engine.model.stored_values import StoredValue
from outbox_core.engine.mongo.client import LOCAL, database_of, estimated_now
from outbox_core.engine.mongo.errors import REFUSALS, translated
from outbox_core.engine.mongo.internals import options_of, set_write_concern
from outbox_core.engine.store.results_codec import RESULTS, value_document
from outbox_core.errors import ConfigurationError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from pymongo import MongoClient
    from pymongo.database import Database

    from outbox_core.common.system import Clock

_MAJORITY = "write_concern=WriteConcern('majority')"
_DEFAULT_KEPT = timedelta(minutes=1)
"""How long the server's default write concern is cached. An operator can change it at any time."""

_T = TypeVar("_T")
_THREADS = 32

_MARKER_KEPT = timedelta(hours=1)
"""When a marker expires if its process dies before deleting it."""


class CallersSessions:
    """Validates callers' sessions and caches the server responses that this needs."""

    def __init__(
        self, database: Database[dict[str, Any]], clock: Clock, on_unverified: Callable[[], None] = lambda: None
    ) -> None:
        self._on_unverified = on_unverified
        self._database = database
        self._clock = clock
        self._known: WeakSet[MongoClient[Any]] = WeakSet()
        self._default: tuple[float, Mapping[str, Any] | None] | None = None

    def validate(self, session: object) -> ClientSession:
        """Return the session, or raise InvalidInputError if an append in it could be lost or reach another cluster.

        A transaction without a write concern is set to majority if the server's default may not be read. It is not
        affected otherwise. Raises TransientError if a server does not respond.
        """
        if isinstance(session, AsyncClientSession):
            raise InvalidInputError(
                "session: an AsyncClientSession needs an awaited call: aappend(), aapply_async() or "
                "`async with outbox.using(session)`"
            )
        if not isinstance(session, ClientSession | Blocking):
            raise InvalidInputError(f"session: expected a pymongo ClientSession, not a {type(session).__name__}")
        session = cast("ClientSession", session)
        if not session.in_transaction:
            raise InvalidInputError(
                "session: no transaction is open in it; append within session.start_transaction(), or without a session"
            )
        options = transaction_options(session)
        if options.read_preference is not None and options.read_preference != Primary():
            raise InvalidInputError(
                "session: its transaction does not read from the primary; start it with read_preference=Primary()"
            )
        if options.read_concern is not None and options.read_concern.level in {"available", "linearizable"}:
            raise InvalidInputError(
                f"session: a transaction cannot have the read concern {options.read_concern.level}; "
                'start it with read_concern=ReadConcern("snapshot")'
            )
        self._require_majority(options)
        self._require_same_servers(session.client)
        return session

    def _require_majority(self, options: TransactionOptions) -> None:
        concern: Mapping[str, Any] = options.write_concern.document if options.write_concern is not None else {}
        whose = ""
        if not concern:
            default = self._servers_default()
            if default is None:
                _set_majority(options)
                return
            concern = default
            whose = ", the server's default"
        if concern.get("w") != "majority" or concern.get("j") is False:
            shown = ", ".join(f"{name}:{concern[name]}" for name in ("w", "j") if name in concern) or "w:1"
            raise InvalidInputError(
                f"session: its transaction would commit with {shown}{whose}, which a failover may undo; "
                f"start it with {_MAJORITY}"
            )

    def _servers_default(self) -> Mapping[str, Any] | None:
        now = self._clock.monotonic()
        if self._default is None or now - self._default[0] > _DEFAULT_KEPT.total_seconds():
            self._default = now, _default_write_concern(self._database.client)
        return self._default[1]

    def _require_same_servers(self, client: MongoClient[Any]) -> None:
        """Reject a client of another cluster, where no worker would find what it writes."""
        if client is self._database.client or unwrapped(client) in self._known:
            return
        if require_same_cluster(self._database, client):
            self._known.add(unwrapped(client))
        else:
            self._on_unverified()


def _default_write_concern(client: MongoClient[Any]) -> Mapping[str, Any] | None:
    """Return the server's default, or None if the user may not read it, as with readWrite or an Atlas custom role."""
    with translated():
        try:
            found = client.admin.command("getDefaultRWConcern")
        except OperationFailure as error:
            if error.code not in REFUSALS:
                raise
            return None
    # A replica set with arbiters may report no default, which means w:1.
    return found.get("defaultWriteConcern") or {"w": 1}


def _set_majority(options: TransactionOptions) -> None:
    """Make a transaction commit to a majority. Its options are its own, and the driver reads them at commit."""
    majority = WriteConcern("majority")
    set_write_concern(options, majority)
    if options.write_concern != majority:
        raise ConfigurationError(
            f"session: this version of pymongo cannot change a transaction's write concern; start it with {_MAJORITY}"
        )


def transaction_options(session: ClientSession) -> TransactionOptions:
    """Return the options of the session's transaction, including client defaults."""
    options = options_of(unwrapped(session))
    if not isinstance(options, TransactionOptions | AsyncTransactionOptions):
        raise ConfigurationError(
            "session: this version of pymongo does not expose a transaction's write concern; append with "
            "run_in_transaction instead"
        )
    return cast("TransactionOptions", options)


class Wrapper:
    """Stands in for `target`, an object of the driver."""

    target: Any


class Blocking(Wrapper):
    """A synchronous view of an object of the asynchronous driver, for use outside its loop's thread."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:  # noqa: ANN401 - any driver object
        self.target = target
        self._loop = loop

    def __getattr__(self, name: str) -> object:
        return self._wrap(getattr(self.target, name))

    def __getitem__(self, name: str) -> object:
        return self._wrap(self.target[name])

    def __call__(self, *args: object, **kwargs: object) -> object:
        """Call the driver's method and wait for its result."""
        return self._wrap(self.target(*args, **{name: unwrapped(value) for name, value in kwargs.items()}))

    def __iter__(self) -> Iterator[object]:
        return iter(asyncio.run_coroutine_threadsafe(self.target.to_list(), self._loop).result())

    def _wrap(self, value: object) -> object:
        if inspect.iscoroutine(value):
            value = asyncio.run_coroutine_threadsafe(value, self._loop).result()
        is_method = inspect.ismethod(value) or isinstance(value, partial)  # `TransactionEnd` replaces two methods.
        asynchronous = is_method or type(value).__module__.startswith("pymongo.asynchronous")
        return Blocking(value, self._loop) if asynchronous else value


def unwrapped(value: object) -> Any:  # noqa: ANN401 - any driver object
    """Return the driver's own object."""
    return value.target if isinstance(value, Wrapper) else value


async def in_thread(function: Callable[[object], _T], session: object) -> _T:
    """Call `function(session)` in a thread.

    Cancellation waits for the call. Otherwise the caller could abort its transaction first, and the remaining writes
    would commit on their own.
    """
    loop = asyncio.get_running_loop()
    usable = Blocking(session, loop) if isinstance(session, AsyncClientSession) else session
    call = queued(in_callers_schema(partial(function, usable)))
    future = loop.run_in_executor(_executor.get(), copy_context().run, call)
    await wait_despite_cancel(future)
    return future.result()


async def wait_despite_cancel(future: asyncio.Future[Any], on_cancel: Callable[[], object] = lambda: None) -> None:
    """Wait for a thread's future, and only then raise the caller's cancellation, if there was one."""
    cancelled = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
            on_cancel()
    if cancelled is not None:
        raise cancelled from (None if future.cancelled() else future.exception())


_executor = PerProcess(lambda: ThreadPoolExecutor(_THREADS, "outbox-async"))
"""The process's threads. The driver needs the loop's default executor, so waiting there could deadlock."""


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
