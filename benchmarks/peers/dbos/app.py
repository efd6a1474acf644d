"""The workflow and the configuration of DBOS."""

from __future__ import annotations

import json
import os

from dbos import DBOS

from benchmarks.ledger import count
from benchmarks.peers.inside import STEPS, url

NAME = "bench"


@DBOS.step()
def nothing(index: int) -> int:
    return index


@DBOS.workflow(name=NAME)
def workflow(number: int) -> None:
    for index in range(STEPS):
        nothing(index)
    count(number)


def launch(*, listen: bool) -> None:
    """Create the schema and the queue if they are missing. Each process has its own id, or it would recover others."""
    config = {"name": NAME, "system_database_url": url(), "executor_id": str(os.getpid()), "enable_otlp": False}
    config |= {"sys_db_pool_size": json.loads(os.environ["BENCH_CONNECTIONS"]), "log_level": "ERROR"}
    DBOS(config=config)
    if not listen:
        DBOS.listen_queues([])
    DBOS.launch()
    DBOS.register_queue(NAME, **json.loads(os.environ["BENCH_QUEUE"]))
