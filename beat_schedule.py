"""The ticks that Celery beat sends, as plain data.

A tick only triggers a check for due work, so a lost or duplicate tick affects nothing but timing. `limit` names the
setting that overrides `interval_seconds`.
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
