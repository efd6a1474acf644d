"""The web framework whose transactions calls join. There is none until `outbox_core.django` registers Django."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.django_schemas import django_connections
from outbox_core.common.django_threads import mongo_sessions, own_blocks

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.runtime import TaskRuntime


detached: ContextVar[bool] = ContextVar("outbox_detached", default=False)
"""Whether calls ignore the framework's transaction."""


@dataclass(frozen=True, slots=True)
class AfterCommit:
    """A transaction whose database has no table of calls. `defer` takes rows, and stores them after the commit."""

    defer: Callable[[Store, TaskRuntime, Sequence[str]], None]


class Framework:
    """What task calls and the test kit ask of a framework, answered for a process without one."""

    @property
    def is_testing(self) -> bool:
        """Whether the framework's tests are running in this process."""
        return False

    @property
    def has_kit(self) -> bool:
        """Whether an `OutboxTest` block is open in one of the framework's processes."""
        return False

    @property
    def joins_default_database(self) -> bool:
        """Whether `transaction` is the one that `delay_on_commit` would wait for."""
        return False

    @property
    def stores_after_commit(self) -> bool:
        """Whether the framework's database has no table of calls."""
        return False

    def transaction(self) -> object:
        """Return this thread's connection or AfterCommit if it is in a transaction that calls join, or else None."""
        return None

    def adapted(self, session: object) -> object:
        """Return an AfterCommit for the framework's connection if that has no table of calls, or else `session`."""
        return session

    def commit_hooks(self) -> int:
        """Return how many functions wait for this thread's transaction to commit."""
        return 0

    def has_open_block(self) -> bool:
        """Return whether this thread is in a transaction on any of the framework's databases."""
        return bool(mongo_sessions())

    def unjoined_block(self) -> str:
        """Describe a SQL transaction that encloses a caller for which `transaction` has returned None, or return ""."""
        connections = django_connections()
        if connections is not None and any(map(own_blocks, connections.all(initialized_only=True))):
            return "an atomic() block, while outbox_core.django is not in INSTALLED_APPS"
        return ""

    def transaction_check(self, session: object, is_missing: Callable[[], bool]) -> Callable[[], bool]:  # noqa: ARG002 - for subclasses
        """Return a check that a call in the session's present transaction is uncommitted. `is_missing` looks for it."""
        return is_missing

    def joined(self, session: object) -> AbstractContextManager[object]:
        """Yield `session` or, if that is None, the framework's connection in a new transaction, if it can be used."""
        return nullcontext(session)

    def under_kit(self, collect: Callable[[], object]) -> AbstractContextManager[None]:  # noqa: ARG002 - for subclasses
        """Disregard the transactions that enclose a test, and call `collect` before each call outside any other."""
        return nullcontext()

    def store_enclosed(self) -> bool:
        """Store what an AfterCommit holds only for the test's enclosing transaction. Returns whether there was any."""
        return False

    def remove_enclosed(self, schema: str, payloads: Sequence[str]) -> list[tuple[int, str]]:  # noqa: ARG002 - as above
        """Delete these rows if only the test's enclosing transaction keeps them from being committed. Returns them."""
        return []


_current = Framework()


def current() -> Framework:
    """Return this process's framework."""
    return _current


def unjoined_block() -> str:
    """Like `Framework.unjoined_block`, unless the application has asked to stay outside any transaction."""
    return "" if detached.get() else _current.unjoined_block()


def register(framework: Framework) -> None:
    """Make calls in this process join a framework's transactions."""
    global _current  # noqa: PLW0603 - Django is also configured once in each process
    _current = framework
