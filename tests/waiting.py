"""Waiting for a condition instead of for a time."""

from __future__ import annotations

import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

POLL_S = 0.01
LONGEST_POLL_S = 0.1
MOST_OF_A_LOOK_S = 1.0
MOST_OF_A_TICK_S = 0.1
Result = TypeVar("Result")


def wait_until(condition: Callable[[], object], timeout: float = 30.0, what: str = "") -> None:
    """Poll until the condition is true; fail the test after `timeout` seconds.

    One look counts as a second at most: where the whole machine stands still for ten, nobody was late.
    """
    waited, looked_at = 0.0, time.monotonic()
    while not condition():
        now = time.monotonic()
        waited, looked_at = waited + min(now - looked_at, MOST_OF_A_LOOK_S), now
        if waited >= timeout:
            raise AssertionError(f"not within {timeout:g} s: {what or condition}")
        time.sleep(min(max(POLL_S, waited / 30), LONGEST_POLL_S))  # A long wait must not take the workers' CPU.


def patiently(call: Callable[[], Result], timeout: float = 30.0) -> Result:
    """Repeat what may be repeated while the store gives no answer: a busy disk is not what a test is about."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            return call()
        except TransientError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(POLL_S)


@contextmanager
def awake() -> Iterator[Callable[[], float]]:
    """Yield a clock of the seconds since then, less those in which the whole machine stood still."""
    ended, passed = threading.Event(), 0.0

    def count() -> None:
        nonlocal passed
        ticked_at = time.monotonic()
        while not ended.wait(POLL_S):
            now = time.monotonic()
            passed, ticked_at = passed + min(now - ticked_at, MOST_OF_A_TICK_S), now

    thread = threading.Thread(target=count, name="awake", daemon=True)
    thread.start()
    try:
        yield lambda: passed
    finally:
        ended.set()
        thread.join()
