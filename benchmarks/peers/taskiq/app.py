"""A coroutine that waits, on taskiq. As a program, it sends numbered calls and prints the time at which it began."""

import asyncio
import os
import sys
import time

from taskiq_redis import RedisStreamBroker

from benchmarks.ledger import count

broker = RedisStreamBroker(os.environ["BENCH_BROKER_URL"], consumer_id="0")


@broker.task(task_name="coroutine")
async def coroutine(number: int) -> None:
    await asyncio.sleep(1)
    count(number)


async def send(numbers: range) -> float:
    began = time.time()
    for start in range(0, len(numbers), 50):
        await asyncio.gather(*map(coroutine.kiq, numbers[start : start + 50]))
    return began


if __name__ == "__main__":
    first = int(sys.argv[2])
    print(asyncio.run(send(range(first, first + int(sys.argv[3])))))
