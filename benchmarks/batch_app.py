"""No-op tasks and bots with and without batches, a coroutine that waits, and a process that sends them.

`python -m benchmarks.batch_app KIND FIRST COUNT` sends numbered jobs, and prints the time at which it began. For the
kind `awaited`, it prints the milliseconds from each call to its start, and from its end to the return of `aget`.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import time

from celery import Celery

from benchmarks.ledger import count
from outbox_core import Batch, BatchCall, Run, bot, durable_task, install

TENANT = "default"
BATCH = Batch(size=500, wait="100ms")

app = Celery("batches", broker=os.environ.get("BENCH_BROKER_URL", "memory://"), backend="outbox")
outbox = install(app)


@durable_task(name="single", ignore_result=True)
def single(number: int) -> None:
    count(number)


@durable_task(name="batch", ignore_result=True, batch=BATCH)
def batch(calls: list[BatchCall]) -> None:
    for call in calls:
        count(call.args[0])


@durable_task(name="coroutine", ignore_result=True)
async def coroutine(number: int) -> None:
    await asyncio.sleep(1)
    count(number)


@durable_task(name="awaited")
def awaited() -> float:
    return time.time()


@bot("single-bot")
def single_bot(run: Run) -> None:
    count(run.event.data["number"])


@bot("batch-bot", batch=BATCH)
def batch_bot(calls: list[BatchCall]) -> None:
    for call in calls:
        count(call.run.event.data["number"])


async def _delays(samples: int) -> list[tuple[float, float]]:
    delays = []
    for _ in range(samples):
        await asyncio.sleep(0.3)
        called = time.time()
        ran = await (await awaited.adelay()).aget(timeout=30)
        delays.append((1_000 * (ran - called), 1_000 * (time.time() - ran)))
    return delays


def send(kind: str, numbers: range) -> object:
    outbox.require_schema()
    if kind == "awaited":
        return asyncio.run(_delays(len(numbers)))
    if kind.endswith("-bot"):
        outbox.subscribe(TENANT, kind, kind, types=[kind])
    began = time.time()
    if kind.endswith("-bot"):
        outbox.append_many(TENANT, [{"type": kind, "data": {"number": number}} for number in numbers])
        return began
    with outbox.batch():
        for number in numbers:
            app.tasks[kind].delay(number)
    return began


if __name__ == "__main__":
    first = int(sys.argv[2])
    print(json.dumps(send(sys.argv[1], range(first, first + int(sys.argv[3])))))
