"""One worker process of Temporal."""

from __future__ import annotations

import asyncio

from app import QUEUE, Steps, step
from temporalio.client import Client
from temporalio.worker import Worker

from benchmarks.peers.inside import announce, url


async def main() -> None:
    async with Worker(await Client.connect(url()), task_queue=QUEUE, workflows=[Steps], activities=[step]):
        announce()
        await asyncio.Event().wait()


asyncio.run(main())
