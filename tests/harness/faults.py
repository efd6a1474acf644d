"""A store whose calls die or fail where a test says so; the calls are enumerated from the ports' Protocols."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, fields, replace
from enum import Enum
from typing import TYPE_CHECKING, Any

from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.transactions import Transactions
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.limits.store.lines_mongo import MongoLines
from outbox_core.engine.limits.store.survey_mongo import MongoSurveys
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.engine.store.maintenance import MongoMaintenance
from outbox_core.errors import TransientError
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.observers.store.protocols import ConsumerStore, LifecycleStream
from outbox_core.operations.erasing.store.mongo import MongoTenantData
from outbox_core.operations.events.store.erasing import MongoEventData
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
from outbox_core.operations.retention.store.events import MongoRetention
from outbox_core.operations.tasks.store.moving import MongoTenantTasks
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.store import TenantStore
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.unreached import MongoUnreached

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import MongoStore

PORTS: dict[str, type] = {
    "log": MongoEventLog,
    "staged": MongoStagedEvents,
    "progress": MongoDrainProgress,
    "effects": MongoAdministeredEffects,
    "subscriptions": MongoSubscriptions,
    "boards": MongoBoards,
    "cards": MongoCards,
    "stream": LifecycleStream,
    "consumers": ConsumerStore,
    "audit": MongoAuditLog,
    "event_data": MongoEventData,
    "task_data": MongoTenantTasks,
    "tenant_data": MongoTenantData,
    "transactions": Transactions,
}
"""The Protocol of each port of a TenantStore."""

if set(PORTS) != {field.name for field in fields(TenantStore)} - {"tenant_id"}:
    raise AssertionError("PORTS does not name the ports of TenantStore")


def port_methods(protocol: type) -> tuple[str, ...]:
    """Return the names of a port's calls."""
    members = {name: value for base in protocol.__mro__ for name, value in vars(base).items()}
    return tuple(name for name, value in members.items() if callable(value) and not name.startswith("_"))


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


class FaultyStore:
    """Implements `Store` over another one: it counts the calls and strikes where it was told to.

    `calls` holds the names of the calls so far, as `log.allocate`, `landed` of those that happened, and `answered` of
    those whose caller has its answer. After a Death every call dies. `open` holds the transactions that are open.
    """

    def __init__(self, store: MongoStore, *faults: Fault) -> None:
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

    @property
    def maintenance(self) -> MongoMaintenance:
        proxy: MongoMaintenance = self._proxy("maintenance", MongoMaintenance, self._store.maintenance)
        if hasattr(self._store.maintenance, "retention"):  # PostgreSQL has neither tasks nor events.
            proxy.retention = self._proxy("retention", MongoRetention, self._store.maintenance.retention)
        return proxy

    @property
    def search(self):
        return self._proxy("search", MongoSearch, self._store.search)

    @property
    def events(self):
        """Not struck: it only reads."""
        return self._store.events

    @property
    def workflows(self):
        """Not struck: it only reads."""
        return self._store.workflows

    @property
    def results(self):
        """Not struck: a revocation only reads the receipts of merged calls here."""
        return self._store.results

    @property
    def output(self):
        """Not struck: the tests of output inject their own faults."""
        return self._store.output

    @property
    def metrics(self) -> MongoMetricsStore:
        proxy: MongoMetricsStore = self._proxy("metrics", MongoMetricsStore, self._store.metrics)
        return proxy

    @property
    def pauses(self) -> MongoPauses:
        proxy: MongoPauses = self._proxy("pauses", MongoPauses, self._store.pauses)
        return proxy

    @property
    def unreached(self):
        return self._proxy("unreached", MongoUnreached, self._store.unreached)

    @property
    def limiters(self):
        return self._proxy("limiters", MongoLimiters, self._store.limiters)

    @property
    def limit_admin(self):
        return self._proxy("limit_admin", MongoLimitAdmin, self._store.limit_admin)

    @property
    def limited_calls(self):
        """Not struck: it only reads."""
        return self._store.limited_calls

    @property
    def surveys(self):
        return self._proxy("surveys", MongoSurveys, self._store.surveys)

    @property
    def lines(self):
        return self._proxy("lines", MongoLines, self._store.lines)

    @property
    def schedules(self):
        return self._proxy("schedules", MongoSchedules, self._store.schedules)

    @property
    def workers(self):
        return self._store.workers

    @property
    def future_times(self):
        return self._store.future_times

    @property
    def write_probe(self):
        return self._store.write_probe

    @property
    def parameters(self):
        return self._store.parameters

    @property
    def transactions(self):
        return self._proxy("transactions", Transactions, self._store.transactions)

    def writer(self, tenant_ids):
        return self._proxy("effects", MongoEffectStore, self._store.writer(tenant_ids))

    def tenant(self, tenant_id: str) -> TenantStore:
        store = self._store.tenant(tenant_id)
        proxies = {name: self._proxy(name, protocol, getattr(store, name)) for name, protocol in PORTS.items()}
        return replace(store, **proxies)

    def group(self, tenant_ids):
        group = self._store.group(tenant_ids)
        proxy = self._proxy("group", MongoGroup, group)
        proxy.effects = self._proxy("effects", MongoEffectStore, group.effects)
        proxy.staged = self._proxy("staged", MongoStagedEvents, group.staged)
        return proxy

    def foreign(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a call that is none of the store's, counted and struck as they are: a bot's, a caller's commit."""
        return self._call(name, function)

    def _proxy(self, name: str, protocol: type, port: object) -> Any:
        def made(method: str) -> Callable[..., Any]:
            if not callable(getattr(protocol, method, None)):  # An attribute, which is no call.
                return getattr(port, method)
            return self._call(f"{name}.{method}", getattr(port, method))

        proxy = _Proxy(made)
        if protocol is Transactions:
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


def with_calls(store: TenantStore, port: str, **calls: Callable[..., object]) -> TenantStore:
    """Return the handle with some calls of one port replaced, for races that must meet at one call."""
    replaced: dict[str, Any] = {port: _Replaced(getattr(store, port), calls)}
    return replace(store, **replaced)


class _Replaced:
    """A port, some of whose calls are a test's."""

    def __init__(self, port: object, calls: dict[str, Callable[..., object]]) -> None:
        self._port = port
        self._calls = calls

    def __getattr__(self, name: str) -> Any:
        return self._calls.get(name) or getattr(self._port, name)
