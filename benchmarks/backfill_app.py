"""A subscriber that records its starts. BENCH_SUBSCRIBER selects one of `SUBSCRIBERS`."""

from __future__ import annotations

import os
import time
from typing import Any

from celery import Celery

from benchmarks.everyday_app import record
from outbox_core import DurableTask, Match, Run, bot, install

SUBSCRIBERS: dict[str, dict[str, Any]] = {
    "plain": {},
    "ordered": {"ordering_key": lambda event: event["subject"]},
    "limited": {"concurrency": 8},
    "rate": {"rate_limit": "10/s"},
    "slow": {"ordering_key": lambda event: event["subject"]},
    "again": {},
}
SLOW_S = 0.4
_KIND = os.environ.get("BENCH_SUBSCRIBER", "")

app = Celery("backfill", broker=os.environ["OUTBOX_BROKER_URL"], task_cls=DurableTask, set_as_current=False)
install(app)


def index(event: dict[str, Any]) -> None:
    record("started", event["data"]["number"])
    if _KIND == "slow":
        time.sleep(SLOW_S)


def index_bot(run: Run) -> None:
    record("started", run.event.data["number"])


if _KIND == "bot":
    bot("index", ordering_key=lambda event: event.attributes.subject)(index_bot)
else:
    app.task(name="index", on=Match(types=("job",)), **SUBSCRIBERS[_KIND])(index)
