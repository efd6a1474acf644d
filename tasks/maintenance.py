"""The Celery tasks for the drain, sweep and repair ticks."""

from __future__ import annotations

from outbox_core.domain.errors import OutboxError
from tasks.app import app, outbox


@app.task(name="outbox.drain_tick", throws=(OutboxError,))
def drain_tick(**_newer: object) -> None:
    """Dispatch a drain for every tenant with undrained events."""
    outbox.drain_tick()


@app.task(name="outbox.sweep_tick", throws=(OutboxError,))
def sweep_tick(**_newer: object) -> None:
    """Dispatch a slice for every tenant with due effects."""
    outbox.sweep_tick()


@app.task(name="outbox.repair_undrained", throws=(OutboxError,))
def repair_undrained(**_newer: object) -> None:
    """Restore missing undrained flags."""
    outbox.repair_undrained()
