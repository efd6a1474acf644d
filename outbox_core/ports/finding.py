"""How a worker's dispatcher finds work."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Generator, Mapping, Sequence
    from datetime import timedelta


class Watched(StrEnum):
    """What a worker can watch for inserts."""

    EFFECTS = "trigger_effects"
    EVENTS = "board_events"
    LIFECYCLE = "lifecycle_outbox"


@dataclass(frozen=True, slots=True)
class Inserted:
    """A new document. An effect is either `blocked` by its ordering key, or due in `queue` after `delay_s`."""

    tenant_id: str
    queue: str = ""
    delay_s: float = 0.0
    blocked: bool = False


class WorkFinder(Protocol):
    """Reads across tenants, in time that does not grow with history. Every call may raise TransientError."""

    def queues(self) -> Sequence[str]:
        """Return the stored queues that have pending effects, apart from the default one."""
        ...

    def due_within(self, queue: str, horizon: timedelta) -> Mapping[str, float]:
        """Return, by tenant, the seconds until its first pending effect in a queue is due, if within `horizon`."""
        ...

    def expired_tenants(self) -> Sequence[str]:
        """Return the tenants that have an expired lease."""
        ...

    def is_tick_overdue(self, name: str, margin: timedelta) -> bool:
        """Return whether a tick has been due for `margin`, or has no valid time."""
        ...

    def scheduled(self, queues: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        """Return up to `limit` pending tasks in these queues that are not due yet."""
        ...

    def watch(self, watched: Watched) -> Generator[Sequence[Inserted]]:
        """Yield the inserts committed from now on, in batches. The first batch is empty, and others may be.

        Raises an OutboxError if the deployment or the user's privileges do not allow it.
        """
        ...
