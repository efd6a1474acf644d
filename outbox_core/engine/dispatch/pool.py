"""What the dispatcher needs from a worker's pool."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.workers import WorkerReport


@dataclass(frozen=True, slots=True)
class Duties:
    """What a worker does at the moment.

    `queues` are those whose effects it claims; "" is the default one. If `in_order`, an earlier queue goes first.
    """

    queues: Sequence[str] = ()
    in_order: bool = False
    drains: bool = False
    consumers: bool = False


class Pool(Protocol):
    """The processes that run a worker's jobs. Any thread may call it, and only `unconsumed` blocks.

    With `has_limits`, it can end a run.
    """

    has_limits: bool

    def duties(self) -> Duties:
        """Return what the worker does, given the queues that it consumes now. One that is stalled does nothing."""

    def describe(self, worker_id: str) -> WorkerReport:
        """Return what the worker reports about itself."""

    def is_stopping(self) -> bool:
        """Return whether the worker was asked to stop."""

    def fail_start(self, error: Exception) -> None:
        """Report an error that keeps the dispatcher from starting, and shut the worker down."""

    def is_idle(self) -> bool:
        """Return whether the worker holds no job and no ordinary task. A new one calls `Dispatcher.note_busy`."""

    def share(self) -> int:
        """Return how many processes the dispatcher may use."""

    def spare(self) -> int:
        """Return the processes that ordinary tasks leave free."""

    def submit(self, work: Sequence[Job | PoolCall], *, first: bool = False) -> None:
        """Queue work, with `first` before the work that waits.

        A job starts only if `HeldJobs.start` allows it, and its result goes to `Dispatcher.finish`.
        """

    def note_released(self) -> None:
        """Note that jobs waited too long for a process, and were released."""

    def cancel(self, job: Job) -> None:
        """End the run of a job without using an attempt, if the pool can."""

    def terminate(self, job: Job) -> None:
        """End and revoke a running job, if the pool can."""

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues that no worker consumes."""


@dataclass(frozen=True, slots=True)
class PoolCall:
    """Work without an effect that calls user code, and so runs in the pool, such as a consumer's poll.

    `name` is a key of `POOL_CALLS`. `done` receives the return value, or None if the call failed.
    """

    name: str
    args: tuple[Any, ...]
    time_limit_s: float
    done: Callable[[Any], None]

    @property
    def shown_args(self) -> list[str]:
        """The names among its arguments. The others may hold an application's data."""
        return [one for one in self.args if isinstance(one, str)]
