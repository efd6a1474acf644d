"""Arguments to `celery`, shared by `outbox dev`, the demo and compose/.

Settings are passed in the environment, so secrets never appear in a process list.
"""

from __future__ import annotations

_APP = ("-A", "tasks")


def worker(processes: int) -> tuple[str, ...]:
    """Return the arguments for a worker that consumes every queue."""
    return (*_APP, "worker", "--loglevel=INFO", f"--concurrency={processes}")


def beat() -> tuple[str, ...]:
    """Return the arguments for beat. Several instances may run at once."""
    return (*_APP, "beat", "--loglevel=INFO")


def flower(address: str, port: int) -> tuple[str, ...]:
    """Return the arguments for Flower."""
    return (*_APP, "flower", f"--address={address}", f"--port={port}")
