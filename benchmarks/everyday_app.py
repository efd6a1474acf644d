"""One job that sleeps, as a bot and as a plain Celery task, and a process that sends it one call at a time.

`python -m benchmarks.everyday_app outbox|celery` reads one JSON list of batches of `Job` per line, sends them, and
prints the time at which it began.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from celery import Celery

from benchmarks.ledger import FOLDER
from outbox_core import bot

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core import Run

BOT = "sleep"

app = Celery("everyday", broker=os.environ.get("BENCH_BROKER_URL", "memory://"), set_as_current=False)
app.conf.update(task_acks_late=True, task_ignore_result=True)


class Job(NamedTuple):
    """One event, or `copies` Celery tasks, with consecutive numbers from `number`."""

    number: int
    seconds: float
    tenant: str
    copies: int


def _record(name: str, number: int) -> None:
    """Write at once, so that kill -9 loses no record."""
    with Path(os.environ[FOLDER], name).open("ab", buffering=0) as file:
        file.write(f"{number} {time.time():.6f}\n".encode())


def work(number: int, seconds: float) -> None:
    _record("started", number)
    if seconds:
        time.sleep(seconds)
    _record("finished", number)


task = app.task(name="everyday.work", shared=False)(work)


@bot(BOT)
def sleep(run: Run, offset: int) -> None:
    work(run.event.data["number"] + offset, run.event.data["seconds"])


def _sender(system: str) -> Callable[[list[Job]], object]:
    if system == "celery":
        return lambda jobs: [
            task.delay(job.number + offset, job.seconds) for job in jobs for offset in range(job.copies)
        ]
    from tasks import outbox  # noqa: PLC0415 - it reads the outbox's settings on import

    return lambda jobs: outbox.append_many(
        jobs[0].tenant, [{"type": f"job-{job.copies}", "data": job._asdict()} for job in jobs]
    )


if __name__ == "__main__":
    send = _sender(sys.argv[1])
    for line in sys.stdin:
        began = time.time()
        for batch in json.loads(line):
            send([Job(*fields) for fields in batch])
        print(began, flush=True)
