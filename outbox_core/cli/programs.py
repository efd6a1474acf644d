"""Arguments to `celery`, shared by `outbox dev`, the demo and compose/.

Settings are passed in the environment, so secrets never appear in a process list.
"""

from __future__ import annotations

READY_MADE = "tasks"


def worker(processes: int, app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for a worker that consumes every queue."""
    return ("-A", app, "worker", "--loglevel=INFO", f"--concurrency={processes}")


def beat(app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for beat. Several instances may run at once."""
    return ("-A", app, "beat", "--loglevel=INFO")


def flower(address: str, port: int, app: str = READY_MADE) -> tuple[str, ...]:
    """Return the arguments for Flower."""
    return ("-A", app, "flower", f"--address={address}", f"--port={port}")
