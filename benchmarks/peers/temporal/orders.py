"""Starts workflows, and asks Temporal how many have not completed."""

from __future__ import annotations

import asyncio
import os
import time

from app import QUEUE, Steps
from temporalio.client import Client

from benchmarks.peers.inside import take_orders, url

SENDERS = 16
COUNT_INTERVAL_S = 0.02
"""The server limits the rate of queries."""

LOCAL = "BENCH_LOCAL_ACTIVITIES" in os.environ

runner = asyncio.Runner()
started: set[int] = set()


def connect() -> Client:
    """Retry for 30 s, because the server opens its port before it accepts requests."""
    deadline = time.monotonic() + 30
    while True:
        try:
            return runner.run(Client.connect(url()))
        except RuntimeError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


async def start_each(numbers: range) -> None:
    for number in numbers:
        await client.start_workflow(Steps.run, args=(number, LOCAL), id=str(number), task_queue=QUEUE)
        started.add(number)


async def start_all(numbers: range) -> None:
    await asyncio.gather(*(start_each(numbers[share::SENDERS]) for share in range(SENDERS)))


def enqueue(first: int, count: int) -> None:
    """Send concurrent requests, each of which starts one workflow."""
    runner.run(start_all(range(first, first + count)))


def unfinished() -> int:
    """Count the workflows that the visibility store does not list as completed."""
    time.sleep(COUNT_INTERVAL_S)
    return len(started) - runner.run(client.count_workflows("ExecutionStatus = 'Completed'")).count


client = connect()
take_orders(enqueue, unfinished)
