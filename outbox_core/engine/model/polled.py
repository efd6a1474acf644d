"""What a worker's poll has found."""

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
    """A tenant has a pending effect in a stored queue. It is due at `not_before`, which is in `delay_s` seconds.

    In a backlog, the time may be unknown. The delay is then minus infinity.
    """

    queue: str
    tenant_id: str
    not_before: datetime
    delay_s: float


@dataclass(frozen=True, slots=True)
class DueSchedule:
    """A task's schedule that is due in `delay_s` seconds."""

    key: str
    is_entry: bool
    delay_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Polled:
    """The result of a poll.

    `waiting` is a sample. If it is complete only up to a stored queue, `cut_at` names that queue. `undrained` and
    `blocked` hold up to SAMPLE tenants with new events and changed ordering keys, and whether no worker seems to be
    handling them. `ticks` holds the time until each tick is due. If `pause_is_over`, a pause must be lifted.
    `schedules` has the first one that was set at run time, and a sample of the app's entries. The last three fields
    answer the `LimitReads`.
    """

    waiting: Sequence[Waiting]
    cut_at: str | None
    pauses: Sequence[Scope]
    peers: Sequence[Peer]
    undrained: Mapping[str, bool]
    blocked: Mapping[str, bool]
    ticks: Mapping[str, timedelta]
    pause_is_over: bool = False
    last_revoked_at: datetime = EPOCH
    has_recent_revocation: bool = False
    schedules: Sequence[DueSchedule] = ()
    searched: Sequence[Waiting] = ()
    joining_batches: Sequence[Waiting] = ()
    controls: int | None = None
