"""What the features' methods of `Outbox` can rely on. `Wiring` provides it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import nullcontext
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.ids import Id, as_id

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.tasks.sql.receipts import Receipts
    from outbox_core.tasks.sql.rows import SqlCalls
    from outbox_core.tasks.sql.waiting_rows import WaitingRows

_T = TypeVar("_T")


class OutboxBase(ABC):
    """Gives a feature the store and the runtime of this process, without importing any database driver."""

    _waiting_rows: WaitingRows

    @property
    @abstractmethod
    def store(self) -> Store:
        """The store of tasks, events and cards. Raises ConfigurationError if there is none."""

    @property
    @abstractmethod
    def runtime(self) -> TaskRuntime:
        """This process's clock, hints, handler registries and limits."""

    @property
    @abstractmethod
    def _has_store(self) -> bool:
        """False if only PostgreSQL is configured."""

    @property
    @abstractmethod
    def _has_relay(self) -> bool:
        """False in local mode, which has no workers to complete staged work."""

    @property
    @abstractmethod
    def _sql_calls(self) -> SqlCalls:
        """The table for calls in a SQL transaction. Raises ConfigurationError if there is none."""

    @property
    @abstractmethod
    def _receipts(self) -> Receipts | None:
        """The receipts of `run_once`, or None if PostgreSQL is not configured."""

    @abstractmethod
    def _stored_in_sql(self, within: object, payloads: Callable[[], Iterable[str]]) -> bool:
        """Add rows to the table of calls and return True, unless a write in this transaction belongs in the store."""

    def _settle_in_test(self) -> bool:
        """Under the test kit, run the calls that are due and return True."""
        return False

    async def _asettle_in_test(self) -> bool:
        """Like `_settle_in_test`, without blocking the event loop."""
        return False

    def _limited_waits(self) -> AbstractContextManager[None]:
        """Return the wait budget of one call. By default it has none."""
        return nullcontext()

    @abstractmethod
    def _rows_wait(self, texts: Sequence[str]) -> bool | None:
        """Return whether a row with one of the texts waits for the relay, or None if PostgreSQL cannot be asked."""

    @abstractmethod
    def _stored_behind_rows(
        self, texts: Sequence[str], payloads: Callable[[], Iterable[str]], *, can_wait: bool = False
    ) -> bool | None:
        """Add rows to the table of calls and return True, if a row with one of the texts waits for the relay.

        Returns None if PostgreSQL cannot be used. That is reported, unless the work `can_wait` for the relay later.
        """

    @abstractmethod
    async def _in_thread(self, call: Callable[[object], _T], session: object) -> _T:
        """Run `call` in a thread. It receives a session that it can use, even if `session` is asynchronous."""

    @property
    @abstractmethod
    def _has_sql_calls(self) -> bool:
        """Whether PostgreSQL is configured, so that calls may be waiting there."""

    def tenant(self, tenant: Id) -> Tenant:
        """Return one tenant's store. Raises InvalidInputError for an invalid id."""
        return self.store.tenant(as_id(tenant))
