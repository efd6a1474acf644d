"""One job that sleeps, as a bot and as a plain or durable Celery task, and a process that sends it.

`python -m benchmarks.everyday_app outbox|celery|durable` reads a mode and batches of `Job` from each JSON line, sends
them, and prints the time at which it began. In the mode `session`, that is the start of the commit. With an
interval, calls arrive with that mean spacing, evenly or at the same random times for each system, and their times are
recorded. In the mode `chord`, a job is the body of a chord with `copies` members. In the mode `event`, `durable`
appends events as `outbox` does. In the mode `timed`, the return of each call is recorded too.
"""

from __future__ import annotations

import json
import os
import random
import sys
import time
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from celery import Celery, chord

from benchmarks.ledger import FOLDER

if TYPE_CHECKING:
    from collections.abc import Callable

    from pymongo import MongoClient

    from outbox_core import Outbox, Run

BOT = "sleep"

app = Celery("everyday", broker=os.environ.get("BENCH_BROKER_URL", "memory://"), set_as_current=False)
app.conf.update(task_acks_late=True, task_ignore_result=True)
if "BENCH_RESULTS" in os.environ:
    app.conf.result_backend = app.conf.broker_url
DURABLE = "BENCH_DURABLE" in os.environ
base = None
# Plain Celery imports neither the outbox nor pymongo, which would count towards its memory.
if DURABLE:
    from outbox_core import DurableTask, install

    install(app)
    base = DurableTask


class Job(NamedTuple):
    """One event, or `copies` Celery tasks, with consecutive numbers from `number`."""

    number: int
    seconds: float
    tenant: str
    copies: int


def record(name: str, number: int, at: float | None = None) -> None:
    """Write at once, so that kill -9 loses no record."""
    with Path(os.environ[FOLDER], name).open("ab", buffering=0) as file:
        file.write(f"{number} {at or time.time():.6f}\n".encode())


def work(number: int, seconds: float) -> None:
    record("started", number)
    if seconds:
        time.sleep(seconds)
    record("finished", number)


task = app.task(name="everyday.work", shared=False, base=base)(work)


@app.task(name="everyday.member", shared=False, base=base, ignore_result=False)  # type: ignore[untyped-decorator]
def member() -> None:
    """Do nothing, as a member of a chord."""


def sleep(run: Run, offset: int) -> None:
    work(run.event.data["number"] + offset, run.event.data["seconds"])


if "OUTBOX_BOTS" in os.environ:
    from outbox_core import bot

    bot(BOT)(sleep)


def _outbox() -> Outbox:
    if DURABLE:
        installed: Outbox = app.outbox
        return installed
    from tasks import outbox  # noqa: PLC0415 - it reads the outbox's settings on import

    return outbox


def send_jobs(system: str, mode: str, jobs: list[Job]) -> None:
    if system == "outbox" or (DURABLE and mode == "event"):
        events = [{"type": f"job-{job.copies}", "data": job._asdict()} for job in jobs]
        _outbox().append_many(jobs[0].tenant, events)
        return
    if mode == "chord":
        (job,) = jobs
        chord([member.s() for _ in range(job.copies)], task.si(job.number, 0)).delay()
        return
    options = {"countdown": 30 * 86_400} if mode == "eta" else {}
    with app.outbox.batch() if DURABLE and len(jobs) > 1 else nullcontext():
        for job in jobs:
            tenant = {"tenant": job.tenant} if DURABLE else {}
            for offset in range(job.copies):
                task.apply_async((job.number + offset, job.seconds), **options, **tenant)


@cache
def client() -> MongoClient[Any]:
    from pymongo import MongoClient  # noqa: PLC0415 - plain Celery does not need it

    return MongoClient(os.environ["OUTBOX_MONGO_URL"])


def _send_in_session(job: Job) -> float:
    with client().start_session() as session, session.start_transaction():
        task.apply_async((job.number, job.seconds), session=session)
        return time.time()


def main(send: Callable[[str, str, list[Job]], None] = send_jobs) -> None:
    for line in sys.stdin:
        began = time.time()
        mode, interval, evenly, batches = json.loads(line)
        arrivals = random.Random(0)  # noqa: S311 - a repeatable workload
        due = began
        for batch in batches:
            jobs = [Job(*fields) for fields in batch]
            if DURABLE and mode == "session":
                began = _send_in_session(jobs[0])
            elif interval:
                due += interval if evenly else arrivals.expovariate(1 / interval)
                time.sleep(max(0, due - time.time()))
                called = time.time()
                send(sys.argv[1], mode, jobs)
                if mode == "timed":
                    record("returned", jobs[0].number, time.time())
                record("called", jobs[0].number, called)
            else:
                send(sys.argv[1], mode, jobs)
        print(began, flush=True)


if __name__ == "__main__":
    main()
