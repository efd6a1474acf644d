"""`everyday_app` with an optional subscriber. In the mode `publish`, the sender publishes an event for it."""

from __future__ import annotations

import os
from typing import Any

from benchmarks.everyday_app import DURABLE, Job, app, base, main, send_jobs, work

_EVENT_TYPE = "placed"


def _subscriber(event: dict[str, Any]) -> None:
    work(**event["data"])


if not DURABLE:
    app.conf.worker_prefetch_multiplier = 1
elif "BENCH_SUBSCRIBER" in os.environ:
    from outbox_core import Match

    app.task(_subscriber, name="cost.subscriber", shared=False, base=base, on=Match(types=(_EVENT_TYPE,)))


def _send(system: str, mode: str, jobs: list[Job]) -> None:
    if mode == "publish":
        (job,) = jobs
        app.outbox.publish(_EVENT_TYPE, {"number": job.number, "seconds": job.seconds})
    else:
        send_jobs(system, mode, jobs)


if __name__ == "__main__":
    main(_send)
