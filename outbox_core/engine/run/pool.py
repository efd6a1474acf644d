"""Define the interface between the dispatcher and a worker's pool.

A job is an effect that this worker has claimed. An ordinary task is one that Celery has received from the broker.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.workers import WorkerReport


@dataclass(frozen=True, slots=True)
class Duties:
    """The work for which a worker is responsible at the moment."""

    queues: Sequence[str] = ()
    """The queues whose effects it claims. "" is the default queue."""
    in_order: bool = False
    """Whether an earlier queue goes before a later one. Otherwise they take turns."""
    drains: bool = False
    """Whether it turns new events into effects."""
    consumers: bool = False
    """Whether it polls for lifecycle consumers."""


class Pool(Protocol):
    """The processes that run a worker's jobs. Any thread may call it, and only `unconsumed` blocks."""

    has_limits: bool
    """Whether the pool can end a run from outside, as a time limit requires."""

    def duties(self) -> Duties:
        """Return the worker's duties, given the queues that it consumes now. A stalled worker has none."""

    def describe(self, worker_id: str) -> WorkerReport:
        """Return what the worker reports about itself."""

    def is_stopping(self) -> bool:
        """Return whether the worker was asked to stop."""

    def fail_start(self, error: Exception) -> None:
        """Report an error that keeps the dispatcher from starting, and shut the worker down."""

    def is_idle(self) -> bool:
        """Return whether the worker has no job and no ordinary task. It calls `Dispatcher.note_busy` for a new one."""

    def share(self) -> int:
        """Return how many processes the dispatcher may use. It can exceed `spare`, so that effects are not starved."""

    def spare(self) -> int:
        """Return how many processes are not needed for ordinary tasks."""

    def submit(self, work: Sequence[Job | PoolCall], *, first: bool = False) -> None:
        """Queue work for the processes. With `first`, it goes before the work that is already waiting.

        A job starts only if `HeldJobs.start` allows it, and its result goes to `Dispatcher.finish`.
        """

    def note_released(self) -> None:
        """Note that jobs waited too long for a process, and were released."""

    def cancel(self, job: Job) -> None:
        """End the run of a job without using an attempt. Celery's thread and solo pools cannot force a run to end."""

    def terminate(self, job: Job) -> None:
        """End and revoke a running job, if the pool can."""

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues that no worker consumes."""


@dataclass(frozen=True, slots=True)
class PoolCall:
    """Work without an effect that calls user code, and so runs in the pool, such as a consumer's poll."""

    name: str
    """The function to call, as a key of `POOL_CALLS` in `worker/celery/pool_process.py`."""
    args: tuple[Any, ...]
    time_limit_s: float
    done: Callable[[Any], None]
    """Called with the return value, or with None if the call failed."""

    @property
    def shown_args(self) -> list[str]:
        """The string arguments, which are names. The others may contain an application's data, and are not shown."""
        return [one for one in self.args if isinstance(one, str)]
