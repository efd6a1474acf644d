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

    "ready" means that it is consuming, sending ticks or a standby beat. "live" also passes during a broker outage,
    which a restart would not fix.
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
