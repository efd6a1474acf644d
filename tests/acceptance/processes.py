"""Helpers for the environment of a process, and for freezing one."""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import psutil

from tests.waiting import wait_until


@contextmanager
def stopped(pid: int) -> Iterator[None]:
    """It takes connections and what they carry, and says nothing."""
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: psutil.Process(pid).status() == psutil.STATUS_STOPPED, 5, "it stands still")
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def clean_environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("OUTBOX_")}
