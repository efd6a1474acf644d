"""A store whose calls die or fail where a test says so; the calls are the public methods of its parts."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from contextvars import Context
from copy import copy
from dataclasses import dataclass, replace
from enum import Enum
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.boards.store.observed import ObservedCards
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.mongo.relay_session import TransactionsWithRelays
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.store.store import Store, Tenant
from outbox_core.errors import TransientError
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.observers.store.consumers import MongoConsumers
from outbox_core.observers.store.maintenance import MongoLifecycleMaintenance
from outbox_core.observers.store.stream import MongoLifecycleStream
from outbox_core.operations.erasing.store.mongo import MongoTenantData
from outbox_core.operations.events.store.erasing import MongoEventData
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.operations.tasks.store.moving import MongoTenantTasks
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.schema.steps import MongoSchema
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.unreached import MongoUnreached

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.transactions import Transaction

PORTS: dict[str, type] = {
    "log": MongoEventLog,
    "staged": MongoStagedEvents,
    "progress": MongoDrainProgress,
    "effects": MongoAdministeredEffects,
    "subscriptions": MongoSubscriptions,
    "boards": MongoBoards,
    "cards": MongoCards,
    "stream": MongoLifecycleStream,
    "consumers": MongoConsumers,
    "audit": MongoAuditLog,
    "event_data": MongoEventData,
    "task_data": MongoTenantTasks,
    "tenant_data": MongoTenantData,
    "transactions": TransactionsWithRelays,
}
"""The parts of a tenant's handle, by the names under which their calls are counted."""

_STRUCK = {kind: name for name, kind in PORTS.items()} | {
    MongoGroup: "group",
    MongoLifecycleMaintenance: "maintenance",
    MongoLimitAdmin: "limit_admin",
    MongoMetricsStore: "metrics",
    MongoPauses: "pauses",
    MongoRetention: "retention",
    MongoSchedules: "schedules",
    MongoSchema: "maintenance",
    MongoSearch: "search",
    MongoUndrained: "maintenance",
    MongoUnreached: "unreached",
}
"""The other parts only read, or have tests that inject their own faults."""


_FOR_OTHER_STORES = {
    MongoDrainProgress: {"decode", "prepare_commit"},
    MongoLimiters: {"hold", "remaining_hold", "wake"},
    MongoPauses: {"insert", "mark", "rewrite"},
}
"""Only other stores call these methods, within calls of their own."""


def port_methods(port: type) -> tuple[str, ...]:
    """Return the names of a port's calls."""
    members = {name: value for base in port.__mro__ for name, value in vars(base).items()}
    public = (name for name, value in members.items() if callable(value) and not name.startswith("_"))
    return tuple(name for name in public if name not in _FOR_OTHER_STORES.get(port, ()))


# A background shell job ignores Ctrl-C. Tests need it, both for `Death` and to interrupt the programs they start.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


class Death(KeyboardInterrupt):
    """The process is gone: nothing of it may catch this, and it makes no further call."""


class When(Enum):
    """On which side of the call the fault strikes: before it was sent, or after it happened, its answer lost."""

    BEFORE = "before"
    AFTER = "after"


@dataclass(frozen=True, slots=True)
class Fault:
    """What strikes at the n-th call (from 1), or at each call of a name: a Death, or a TransientError.

    `then` happens first, while the caller stands still: with an `error` of None the caller goes on afterwards, as a
    process that was only stalled.
    """

    at: int | str
    when: When
    error: type[BaseException] | None = Death
    times: int = 1
    then: Callable[[], object] | None = None


class FaultyStore(Store):
    """A store over another one: it counts the calls and strikes where it was told to.

    `calls` holds the names of the calls so far, as `log.allocate`, `landed` of those that happened, and `answered` of
    those whose caller has its answer. After a Death every call dies. `open` holds the transactions that are open.
    """

    def __init__(self, store: Store, *faults: Fault) -> None:
        self.calls: list[str] = []
        self.landed: list[str] = []
        self.answered: list[str] = []
        self.open: list[Transaction] = []
        self.dead = False
        self._store = store
        self._left = {fault: fault.times for fault in faults}

    @property
    def struck(self) -> bool:
        """Whether every fault has struck as often as it should."""
        return not any(self._left.values())

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        is_struck = name in {"maintenance", "pauses", "limiters", "surveys", "lines", "transactions"}
        return self._proxy(name, found) if is_struck else found

    def part(self, kind):
        return kind(self) if kind is ObservedCards else self._part(self._store, kind)

    def writer(self, tenant_ids):
        return self._proxy("effects", self._store.writer(tenant_ids))

    def tenant(self, tenant_id: str) -> Tenant:
        tenant = self._store.tenant(tenant_id)
        if isinstance(tenant, Tenant):
            return self._handle(tenant, transactions=self.transactions)
        names = ("stream", "consumers", "transactions")  # Those of PostgreSQL.
        return replace(tenant, **{name: self._proxy(name, getattr(tenant, name)) for name in names})

    def group(self, tenant_ids):
        return self._handle(self._store.group(tenant_ids))

    def _handle(self, handle, **others):
        effects = self._proxy("effects", handle.effects)
        return copy_with(handle, store=self, effects=effects, part=partial(self._part, handle), **others)

    def _part(self, handle, kind):
        return self._proxy(_STRUCK[kind], handle.part(kind)) if kind in _STRUCK else handle.part(kind)

    def foreign(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a call that is none of the store's, counted and struck as they are: a bot's, a caller's commit."""
        return self._call(name, function)

    def _proxy(self, name: str, port: object) -> Any:
        def made(member: str) -> Any:
            found = getattr(port, member)
            return self._call(f"{name}.{member}", found) if callable(found) else found

        proxy = _Proxy(made)
        if name == "transactions":
            proxy.begin = self._begin(port)
        return proxy

    def _call(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: object, **kwargs: object) -> object:
            number = self._count(name)
            self._strike(name, number, When.BEFORE)
            try:
                answer = method(*map(_own, args), **{key: _own(value) for key, value in kwargs.items()})
            except Exception:
                # That is an answer as well, and it may be lost.
                self._strike(name, number, When.AFTER)
                raise
            self.landed.append(name)
            self._strike(name, number, When.AFTER)
            self.answered.append(name)
            return answer

        return call

    def _begin(self, port: Any) -> Callable[..., Any]:
        @contextmanager
        def begin() -> Iterator[Transaction]:
            number = self._count("transactions.begin")
            self._strike("transactions.begin", number, When.BEFORE)
            with port.begin() as transaction:
                self.open.append(transaction)
                try:
                    self._strike("transactions.begin", number, When.AFTER)
                    yield _FaultyTransaction(transaction, self._call("transaction.commit", transaction.commit))
                finally:
                    self.open.remove(transaction)

        return begin

    def _count(self, name: str) -> int:
        if self.dead:
            raise Death
        self.calls.append(name)
        return len(self.calls)

    def _strike(self, name: str, number: int, when: When) -> None:
        for fault, left in self._left.items():
            if left and fault.when is when and fault.at in {name, number}:
                self._left[fault] = left - 1
                if fault.then is not None:
                    Context().run(fault.then)  # It acts for another process, outside this one's transaction.
                if fault.error is None:
                    continue
                self.dead = self.dead or issubclass(fault.error, Death)
                raise fault.error(f"{when.value} call {number}, {name}")


class _Proxy:
    """Holds a port's calls as attributes, each made when it is first wanted: most actors make few."""

    def __init__(self, made: Callable[[str], Callable[..., Any]]) -> None:
        self._made = made

    def __getattr__(self, name: str) -> Callable[..., Any]:
        call = self._made(name)
        setattr(self, name, call)
        return call


class _FaultyTransaction:
    """A transaction whose commit is a counted call."""

    def __init__(self, transaction: Transaction, commit: Callable[[], None]) -> None:
        self.wrapped = transaction
        self.commit = commit

    @property
    def session(self) -> Any:
        return self.wrapped.session

    @property
    def database(self) -> Any:
        return self.wrapped.database


def _own(argument: object) -> object:
    """Return the store's own transaction for a faulty one."""
    return argument.wrapped if isinstance(argument, _FaultyTransaction) else argument


def transient_at(name: str, when: When = When.BEFORE, times: int = 1) -> Fault:
    """Return a fault that makes calls of a name fail for the moment."""
    return Fault(name, when, TransientError, times)


def with_calls(store: Tenant, port: str, **calls: Callable[..., object]) -> Tenant:
    """Return the handle with some calls of one port replaced, for races that must meet at one call."""
    attributes = {port: _Replaced(getattr(store, port), calls)} if hasattr(store, port) else {}
    if not isinstance(store, Tenant):  # PostgreSQL's handle has no parts.
        return SimpleNamespace(**vars(store) | attributes)

    def part(kind):
        return _Replaced(store.part(kind), calls) if kind is PORTS[port] else store.part(kind)

    return copy_with(store, part=part, **attributes)


def copy_with(handle, **attributes):
    """Return a handle with other attributes or methods, such as `part`."""
    changed = copy(handle)
    vars(changed).update(attributes)
    return changed


class _Replaced:
    """A port, some of whose calls are a test's."""

    def __init__(self, port: object, calls: dict[str, Callable[..., object]]) -> None:
        self._port = port
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        return self._calls.get(name) or getattr(self._port, name)
