"""`everyday_app` with tasks that have steps, and a sender with further modes.

- `steps N` calls a task of N steps, and `writes N` one that makes N bare writes.
- `sleep` calls a task that sleeps for a month.
- `wait` calls a task that waits for a signal. `signal` and `signal-in-transaction` have the oldest of those run a job.
"""

from __future__ import annotations

from collections import deque
from contextlib import nullcontext
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from benchmarks.everyday_app import Job, app, client, main, record, send_jobs, work
from outbox_core import DurableTask
from outbox_core.engine.mongo.client import connect

if TYPE_CHECKING:
    from collections.abc import Callable

    from pymongo.collection import Collection

_task: Callable[..., Any] = partial(app.task, base=DurableTask, bind=True, shared=False)
_waiting: deque[str] = deque()


def _nothing(index: int) -> int:
    return index


@_task(name="steps.steps")  # type: ignore[untyped-decorator]
def steps(self: Any, number: int, count: int) -> None:  # noqa: ANN401 - Celery has no types
    record("started", number)
    for index in range(count):
        self.step.run(f"step-{index}", _nothing, index)
    record("finished", number)


@cache
def _bare() -> Collection[dict[str, Any]]:
    """Return a collection on a client with the outbox's own options and write concern."""
    settings = app.outbox.settings
    return connect(settings.mongo_url.get_secret_value(), settings.mongo_db, settings.limits)["bare"]


@_task(name="steps.writes")  # type: ignore[untyped-decorator]
def writes(_self: DurableTask, number: int, count: int) -> None:
    bare = _bare()
    bare.insert_one({"_id": number})
    record("started", number)
    for index in range(count):
        bare.update_one({"_id": number}, {"$set": {"value": index}})
    record("finished", number)


@_task(name="steps.sleeper")  # type: ignore[untyped-decorator]
def sleeper(self: Any, number: int) -> None:  # noqa: ANN401 - as above
    self.step.run("work", work, number, 0)
    self.step.sleep("month", "30d")


@_task(name="steps.waiter")  # type: ignore[untyped-decorator]
def waiter(self: Any, number: int) -> None:  # noqa: ANN401 - as above
    self.step.run("work", work, number, 0)
    work(self.step.wait_for("job"), 0)


def _send(system: str, mode: str, jobs: list[Job]) -> None:
    number = jobs[0].number
    match mode.split():
        case ["steps" | "writes" as name, count]:
            with app.outbox.batch() if len(jobs) > 1 else nullcontext():
                for job in jobs:
                    app.tasks[f"steps.{name}"].apply_async((job.number, int(count)), tenant=job.tenant)
        case ["sleep"]:
            sleeper.apply_async((number,), tenant=jobs[0].tenant)
        case ["wait"]:
            _waiting.append(waiter.apply_async((number,), tenant=jobs[0].tenant).id)
        case ["signal"]:
            app.outbox.signal(_waiting.popleft(), "job", number, tenant=jobs[0].tenant)
        case ["signal-in-transaction"]:
            with client().start_session() as session, session.start_transaction():
                app.outbox.signal(_waiting.popleft(), "job", number, tenant=jobs[0].tenant, session=session)
        case _:
            send_jobs(system, mode, jobs)


if __name__ == "__main__":
    main(_send)
