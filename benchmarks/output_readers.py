"""One async process that starts streams and reads them. It prints its figures as JSON.

Its arguments are the fields of a `Load`, and the number of seconds to write.
"""

from __future__ import annotations

import asyncio
import json
import statistics
import sys
import time

from pymongo import monitoring

from benchmarks.measuring import SentCommands
from benchmarks.output_app import ITEMS_PER_S, outbox, stream

_CONNECTING_S = 2


async def _read(task_id: str) -> list[float]:
    """Return the delay of each item. Raises if an item is missing, repeated or out of order."""
    delays: list[float] = []
    async for item in outbox.aoutput(task_id):
        delays.append(time.time() - item.value)
        if item.offset != len(delays):
            raise RuntimeError(f"item {len(delays)} has the offset {item.offset}")
    return delays


async def _measure(readers: int, streams: int, written: int, writers: int, seconds: int) -> dict[str, float]:
    commands = SentCommands()
    monitoring.register(commands)
    with outbox.batch():
        active = [stream.delay(writers, seconds).id for _ in range(written)]
        idle = [stream.apply_async((writers, seconds), countdown=3_600).id for _ in range(streams - written)]
    waiting = [asyncio.create_task(_read(task_id)) for task_id in idle]
    reading = asyncio.gather(*(_read(active[number % written]) for number in range(readers - len(idle))))
    await asyncio.sleep(_CONNECTING_S)
    for task_id in active:
        await outbox.asignal(task_id, "go")
    commands.sent.clear()
    began = time.monotonic()
    delays = await reading
    rate = commands.sent.total() / (time.monotonic() - began)
    if any(reader.done() for reader in waiting) or {len(own) for own in delays} != {writers * seconds * ITEMS_PER_S}:
        raise RuntimeError("a reader ended before its call")
    return {"commands": rate, "delay": statistics.median(delay for own in delays for delay in own)}


if __name__ == "__main__":
    print(json.dumps(asyncio.run(_measure(*map(int, sys.argv[1:])))))
