"""The Celery tasks that drain events and run effects. An invalid message changes nothing."""

from __future__ import annotations

from outbox_core.domain.errors import OutboxError
from tasks.app import app, outbox

# Unknown keyword arguments are ignored, so that old and new versions can share a broker.


@app.task(name="outbox.drain_tenant", throws=(OutboxError,))
def drain_tenant(*, tenant: object = None, token: object = None, **_newer: object) -> None:
    """Create the effects for one tenant's new events."""
    outbox.drain_tenant(tenant, token)


@app.task(name="outbox.run_turn", throws=(OutboxError,))
def run_turn(*, tenant: object = None, token: object = None, others: object = None, **_newer: object) -> None:
    """Create the effects for the next events of `tenant`, and of any `others`, and run them immediately."""
    if token is None:
        outbox.run_shared_turn([tenant, *(others if isinstance(others, list) else ())])
    else:
        outbox.run_turn(tenant, token)


@app.task(name="outbox.run_slice", throws=(OutboxError,))
def run_slice(*, tenant: object = None, token: object = None, **_newer: object) -> None:
    """Claim, run and settle one tenant's due effects for about SLICE_TIME."""
    outbox.run_slice(tenant, token)
