"""The ticks that Celery beat sends, as plain data.

A tick only triggers a check for due work, so a lost or duplicate tick affects nothing but timing.

Editing `interval_seconds` or `expires_seconds` changes no timing.
They repeat the defaults of `Limits` in outbox_core/common/limits.py, and a test keeps them equal.
To change an interval, use the setting that `limit` names. To change the expiry, use TICK_EXPIRY.

A worker's `Ticker` calls the method of `Outbox` that has the task's name; see outbox_core/operations/upkeep/api.py.
These functions then do the work:

- drain: `dispatch_drains` announces the tenants that have undrained events.
- sweep: `dispatch_slices` passes on free ordering keys, announces due effects, resumes paused ones and fires schedules.
- repair: `repair_undrained` restores lost undrained flags, applies the active pauses and removes unused chunks.
- consumers: `dispatch_polls` requests a poll of each consumer that is due and has work.
- prune: `prune_lifecycle` starts deleting old lifecycle events. Old events and audit records follow, if configured.

The first three are in outbox_core/operations/upkeep/ticks.py, and the others in outbox_core/observers/ticks.py.
"""

from typing import NamedTuple


class Tick(NamedTuple):
    """A periodic task. The broker may discard it after `expires_seconds`."""

    name: str
    task: str
    interval_seconds: float
    expires_seconds: float
    queue: str
    limit: str


TICKS = (
    Tick("drain", "outbox.drain_tick", 3.0, 600.0, "maintenance", "drain_tick"),
    Tick("sweep", "outbox.sweep_tick", 5.0, 600.0, "maintenance", "sweep_tick"),
    Tick("repair", "outbox.repair_undrained", 600.0, 600.0, "maintenance", "repair_tick"),
    Tick("consumers", "outbox.consumers_tick", 5.0, 600.0, "maintenance", "consumer_poll"),
    Tick("prune", "outbox.prune", 21_600.0, 600.0, "maintenance", "prune_tick"),
)
