"""A file lock, held until the process and all children that inherited it have exited."""

from __future__ import annotations

import contextlib
import fcntl
import os
import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import timedelta
    from pathlib import Path


def locked(path: Path, within: timedelta) -> int | None:
    """Lock a file and return its descriptor, or None if it is still locked after `within`."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    for _ in _attempts(within):
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return descriptor
    os.close(descriptor)
    return None


def _attempts(within: timedelta) -> Iterator[None]:
    deadline = time.monotonic() + within.total_seconds()
    yield
    while time.monotonic() < deadline:
        time.sleep(0.05)
        yield
