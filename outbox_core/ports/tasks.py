"""The interface between the executor and the framework that defines durable tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from contextlib import AbstractContextManager
    from datetime import datetime, timedelta

    from outbox_core.domain.effect import Effect, Outcome
    from outbox_core.domain.flow import Flow
    from outbox_core.domain.task import NewTask, StoredCall
    from outbox_core.ports.runtime import SoftLimit


class TaskRun(Protocol):
    """One run of a claimed task. Tasks added to `follow_ons` are stored atomically with its outcome.

    If it is `exhausted`, crashes have used all its attempts, and it must fail without running.
    """

    effect: Effect
    call: StoredCall
    follow_ons: list[NewTask]
    exhausted: bool
    pool_limits: bool
    """Whether the worker's pool enforces the time limits."""

    def now(self) -> datetime:
        """Estimate the server time."""
        ...

    def limited(self, hard: timedelta | None, soft: SoftLimit | None = None) -> AbstractContextManager[None]:
        """Trace and measure the task's body, and interrupt it at its time limits."""
        ...

    def transact(self, limit: timedelta, body: Callable[[], Outcome]) -> Outcome | None:
        """Commit the body's writes with the outcome that it returns, and return None. Its errors propagate.

        Returns a postponement after a conflict. Raises ClaimLostError or UnclearCommitError.
        """
        ...


class TaskHandler(Protocol):
    """A durable task that this process can run."""

    @property
    def flow(self) -> Flow:
        """The task's limits and ordering. Its queue and priority are chosen for each call."""
        ...

    def run(self, run: TaskRun) -> Outcome:
        """Run the task and return its outcome."""
        ...

    @property
    def transactional(self) -> bool:
        """Whether the task runs in a transaction."""
        ...

    def check(self, kwargs: Mapping[str, Any]) -> None:
        """Raise InvalidInputError if the task does not accept these keyword arguments."""
        ...

    def call(self, tenant_id: str, task_id: str, kwargs: Mapping[str, Any]) -> NewTask:
        """Build the call for a subscription. Raises InvalidInputError if it cannot be stored."""
        ...


class Tasks(Protocol):
    """The durable tasks of this process."""

    def get(self, bot_id: str, /) -> TaskHandler | None:
        """Return the task with this bot id, or None."""
        ...
