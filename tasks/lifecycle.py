"""The Celery tasks that poll and wake lifecycle consumers and prune their streams."""

from __future__ import annotations

from outbox_core.domain.errors import OutboxError
from tasks.app import app, outbox


@app.task(name="outbox.consumers_tick", throws=(OutboxError,))
def consumers_tick(**_newer: object) -> None:
    """Dispatch a poll for every consumer that is due."""
    outbox.consumers_tick()


@app.task(name="outbox.poll_consumer", throws=(OutboxError,))
def poll_consumer(*, tenant: object = None, consumer: object = None, **_newer: object) -> None:
    """Deliver events to one consumer for about a second."""
    outbox.poll_consumer(tenant, consumer)


@app.task(name="outbox.wake_consumers", throws=(OutboxError,))
def wake_consumers(*, tenant: object = None, **_newer: object) -> None:
    """Dispatch a poll for each of the tenant's idle consumers."""
    outbox.wake_consumers(tenant)


@app.task(name="outbox.prune", throws=(OutboxError,))
def prune(**_newer: object) -> None:
    """Delete old lifecycle events that every consumer has acknowledged."""
    outbox.prune()
