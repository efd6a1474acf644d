"""What the dispatcher needs from the worker that it runs in."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.effects.job import Job


@dataclass(frozen=True, slots=True)
class Duties:
    """What a worker does at the moment.

    `queues` are those whose effects it claims; "" is the default one. If `in_order`, an earlier queue goes first.
    """

    queues: Sequence[str] = ()
    in_order: bool = False
    drains: bool = False
    consumers: bool = False


@dataclass(frozen=True, slots=True)
class PoolCall:
    """Work without an effect that calls user code, and so runs in the pool: a drain, or a consumer's poll.

    `name` is a key of `calls.POOL_CALLS`. `done` receives the return value, or None if the call failed.
    """

    name: str
    args: tuple[Any, ...]
    time_limit_s: float
    done: Callable[[Any], None]


class Pool(Protocol):
    """Any thread may call these methods, and only `unconsumed` blocks."""

    def duties(self) -> Duties:
        """Return the worker's current duties."""

    def share(self) -> int:
        """Return how many of the dispatcher's requests may be in the pool, given its size and the ordinary tasks."""

    def is_stopping(self) -> bool:
        """Return whether the worker was asked to stop."""

    def submit(self, work: Sequence[Job | PoolCall]) -> None:
        """Queue work for the next free processes. A job starts only if `Dispatcher.held.start` allows it."""

    def note_released(self) -> None:
        """Note that jobs waited too long for a process, so that this worker leaves them to others for a while."""

    def cancel(self, job: Job) -> None:
        """End the run of a job whose claim was lost, if the pool can."""

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues that no worker consumes, or nothing if the workers cannot be asked."""
