"""`everyday_app` with a task that has a concurrency limit, and a sender with further modes.

- `limited` calls that task.
- `queues` calls the ordinary task in one of `QUEUES`, chosen by the job's number, and adds a call to that queue that is
  due in 30 days.
"""

from __future__ import annotations

from benchmarks.everyday_app import Job, app, base, main, send_jobs, task, work

QUEUES = ("celery", *(f"queue-{number}" for number in range(1, 20)))

limited = app.task(name="fleet.limited", shared=False, base=base, concurrency=8)(work)


def _send(system: str, mode: str, jobs: list[Job]) -> None:
    job = jobs[0]
    arguments = (job.number, job.seconds)
    if mode == "limited":
        limited.apply_async(arguments, tenant=job.tenant)
    elif mode == "queues":
        queue = QUEUES[job.number % len(QUEUES)]
        task.apply_async(arguments, tenant=job.tenant, queue=queue, countdown=30 * 86_400)
        task.apply_async(arguments, tenant=job.tenant, queue=queue)
    else:
        send_jobs(system, mode, jobs)


if __name__ == "__main__":
    main(_send)
