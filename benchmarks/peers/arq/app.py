"""A coroutine that waits, on arq. As a program, it sends numbered calls and prints the time at which it began."""

import asyncio
import os
import sys
import time

from arq import create_pool
from arq.connections import RedisSettings

from benchmarks.ledger import count


async def coroutine(_context: dict, number: int) -> None:
    await asyncio.sleep(1)
    count(number)


class WorkerSettings:
    """arq's defaults, with 1,000 jobs at a time and without results."""

    functions = (coroutine,)
    redis_settings = RedisSettings.from_dsn(os.environ["BENCH_BROKER_URL"])
    max_jobs = 1_000
    keep_result = 0


async def send(numbers: range) -> float:
    pool = await create_pool(WorkerSettings.redis_settings)
    began = time.time()
    for start in range(0, len(numbers), 50):
        await asyncio.gather(*(pool.enqueue_job("coroutine", number) for number in numbers[start : start + 50]))
    return began


if __name__ == "__main__":
    first = int(sys.argv[2])
    print(asyncio.run(send(range(first, first + int(sys.argv[3])))))
