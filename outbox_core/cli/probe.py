"""`outbox probe`: read the health file of a worker or beat. It imports no driver and opens no connection."""

import json
import os
import time
from pathlib import Path

import click

from outbox_core.errors import ConfigurationError, DefinitiveError


@click.command(short_help="Check the worker or beat in this container.")
@click.argument("check", type=click.Choice(["live", "ready"]))
@click.option(
    "--max-age", type=click.IntRange(1), default=60, show_default=True, help="Seconds since the check last passed."
)
def probe(check: str, max_age: int) -> None:
    """Exit with 0 if the process that writes OUTBOX_HEALTH_FILE is healthy, and otherwise with 1.

    The process updates the file every 5 s. Both checks pass while a worker is consuming, even if it is busy, and while
    beat is running or is a standby that waits for its scheduler's lock.

    Only "ready" fails while the broker is down, read-only or full, until the database has answered once with a
    current schema, and while a worker's polls of MongoDB fail or get no answer. A restart would not fix those. A
    PostgreSQL that only holds calls for the relay is not checked.

    Both fail if the process is frozen or dead, consumes no queue, or is idle while messages wait in its queues. So a
    worker that has stopped receiving is noticed only once the others fall behind.

    Both also fail if beat's clock has jumped back. A restart resumes the outbox's ticks, but a scheduler that stores
    the last run of your periodic tasks still waits for that time.
    """
    path = os.environ.get("OUTBOX_HEALTH_FILE")
    if not path:
        raise ConfigurationError("set OUTBOX_HEALTH_FILE to the same path for the probe and for its worker or beat")
    try:
        health = json.loads(Path(path).read_text("utf-8"))
        age = abs(time.time() - health[check])  # The time is in the future if the clock has jumped back.
        problem = health["problem"]
    except (OSError, ValueError, LookupError, TypeError):
        raise DefinitiveError(f"not {check}: no running worker or beat has written {path}") from None
    if age > max_age:
        raise DefinitiveError(f"not {check}: {problem or 'the process has stopped reporting'}")
