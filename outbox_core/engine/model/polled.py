"""Define the result of a poll, the periodic read with which a worker finds due work in all tenants."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.order import EPOCH

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.workers import Peer
    from outbox_core.engine.pauses.scopes import Scope


@dataclass(frozen=True, slots=True)
class Waiting:
    """A tenant and stored queue in which a poll has found a pending effect."""

    queue: str
    tenant_id: str
    not_before: datetime
    delay_s: float
    """The seconds until `not_before`, when it is due. It is minus infinity in a backlog whose times were not read."""


@dataclass(frozen=True, slots=True)
class DueSchedule:
    """A task's schedule that is due in `delay_s` seconds."""

    key: str
    is_entry: bool
    delay_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Polled:
    """The result of a poll. The last four fields answer the `LimitReads` of `engine/store/polling.py`."""

    waiting: Sequence[Waiting]
    """A sample of the pending work."""
    cut_at: str | None
    """The stored queue at which the sample reached its size limit, or None if it is complete."""
    pauses: Sequence[Scope]
    peers: Sequence[Peer]
    undrained: Mapping[str, bool]
    """Up to SAMPLE tenants with new events, and for each whether no worker seems to be handling it."""
    blocked: Mapping[str, bool]
    """Up to SAMPLE tenants with changed ordering keys, and for each whether no worker seems to be handling it."""
    ticks: Mapping[str, timedelta]
    """The time until each tick, or periodic check, is due."""
    pause_is_over: bool = False
    """Whether a pause has reached its end time, and must be lifted."""
    needs_sweep: bool = False
    """Whether a call's deadline has passed, or a task has ended without the undo that it may need."""
    last_revoked_at: datetime = EPOCH
    has_recent_revocation: bool = False
    schedules: Sequence[DueSchedule] = ()
    """The first of the schedules that were set at run time, and a sample of the app's entries."""
    searched: Sequence[Waiting] = ()
    """The tenants that have effects in the queues of `LimitReads.searched`."""
    joining_batches: Sequence[Waiting] = ()
    """The calls of batched tasks that are about to become due."""
    lines: Sequence[Waiting] = ()
    """The parked queues of all workers, each with the time at which its first line is due."""
    controls: int | None = None
    """The version of the limits' holds and overrides, or None if it was not read."""
