"""What bots and observers of a chaos run leave behind, and the names they go by; importing this registers none."""

from __future__ import annotations

import json
import os
import time
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core import Observation, Projection, Run

FOLDER = Path(os.environ.get("OUTBOX_TEST_FOLDER", "."))
EXECUTIONS = "executions"
COUNTED = "chaos_counted"
"""The collection into which the transactional bot writes one document for each of its effects."""

TRANSACTIONAL_LIMIT = timedelta(seconds=5)
SLOW_LIMIT = timedelta(seconds=45)
TIMED_LIMIT = timedelta(minutes=2)


CONCURRENCY, RATE, BURST, HOLD_S = 2, 2, 5, 1


def ordering_key(seq):
    return seq % 3


def note(phase: str, run: Run | Projection) -> None:
    """Note a bot's start or end."""
    write_line(EXECUTIONS, phase, run.effect_id, run.attempt)


def write_line(journal: str, phase: str, what: str, attempt: int) -> None:
    """Write one line at once: lines of several processes do not mix. Its time is the kernel's, never a shifted one."""
    at = time.clock_gettime(time.CLOCK_REALTIME)
    append_line(FOLDER / journal, [phase, what, attempt, os.getpid(), at])


def append_line(path: Path, value: object) -> None:
    """Append a value to a file as one line of JSON, in a single write."""
    line = json.dumps(value) + "\n"
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
    try:
        os.write(descriptor, line.encode())
    finally:
        os.close(descriptor)


def read_lines(path: Path, offset: int) -> tuple[list, int]:
    """Return the values of the complete lines after an offset, and the offset at which to continue."""
    if not path.exists():
        return [], offset
    with path.open("rb") as journal:
        journal.seek(offset)
        read = journal.read()
    whole = read[: read.rfind(b"\n") + 1]
    return [json.loads(line) for line in whole.splitlines()], offset + len(whole)


def first_time(what: str) -> bool:
    """Say whether this effect, or whatever else, asks for the first time, in any process."""
    name = what.replace("|", "~")
    try:
        os.close(os.open(FOLDER / "seen" / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    except FileExistsError:
        return False
    return True


OBSERVATIONS = "observations"
SEEN_ONCE = "chaos_observed"
"""The collection into which the transactional observer writes one document for each event."""

SHAKY, COUNTING, WATCHING = "shaky-one", "counting-one", "watching-one"
HOSTED_BY_WORKERS = (SHAKY, COUNTING)
CONSUMERS = (*HOSTED_BY_WORKERS, WATCHING)


@contextmanager
def noted(told: Observation) -> Iterator[None]:
    """Leave a line at the start, and one at the end or the failure.

    A process that was paused at its first line is interrupted there, once it goes on: it has overstayed its limit.
    """
    what = f"{told.consumer_id}|{told.event_id}"
    try:
        write_line(OBSERVATIONS, "start", what, told.attempt)
        yield
        write_line(OBSERVATIONS, "end", what, told.attempt)
    except BaseException:
        write_line(OBSERVATIONS, "failed", what, told.attempt)
        raise
