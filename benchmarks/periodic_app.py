"""`everyday_app` with schedules. Its sender's mode `often` sets a frequent one, and `hourly` one for each job."""

from __future__ import annotations

from typing import Any

from benchmarks.everyday_app import Job, app, main, record, task
from outbox_core import DurableTask


@app.task(name="periodic.mark", base=DurableTask, bind=True, shared=False)  # type: ignore[untyped-decorator]
def mark(self: Any) -> None:  # noqa: ANN401 - Celery has no types
    at = self.request.scheduled_for.timestamp()
    record("started", round(1_000 * at))


def _send(_system: str, mode: str, jobs: list[Job]) -> None:
    if mode == "often":
        app.outbox.schedule_task("often", mark.s(), every="2130ms")
        return
    for job in jobs:
        app.outbox.schedule_task(f"own-{job.number}", task.s(job.number, 0).set(queue="unconsumed"), every="1h")


if __name__ == "__main__":
    main(_send)
