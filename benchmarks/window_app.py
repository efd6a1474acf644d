"""`everyday_app` with the manual's window of calls, and a sender with further modes.

- `window N` runs that workflow over N items, which have the ids of `item_ids`.
- `called N` calls N tasks in turn with `step.call`.
- `started N` does the same with `step.start`, `receive` and `get`.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks import everyday_app
from benchmarks.everyday_app import Job, app, main, send_jobs
from outbox_core import Call, DurableTask

if TYPE_CHECKING:
    from collections.abc import Callable

_IDS_PER_JOB = 1_000_000
_task: Callable[..., Any] = partial(app.task, base=DurableTask, shared=False, ignore_result=False)


def item_ids(job: int, count: int) -> range:
    """Return the last ids of a job's own range, so that a worker can tell from any id where the list ends."""
    end = (job + 1) * _IDS_PER_JOB
    return range(end - count, end)


def next_video_ids(after: int, limit: int) -> list[int]:
    return list(range(after + 1, item_ids(after // _IDS_PER_JOB, 0).stop)[:limit])


def record(video_id: int, outcome: object) -> None:
    everyday_app.record("recorded" if outcome == video_id else "wrong", video_id)


@_task(name="window.convert")  # type: ignore[untyped-decorator]
def convert(video_id: int) -> int:
    everyday_app.record("converted", video_id)
    return video_id


@_task(name="window.convert_all", bind=True)  # type: ignore[untyped-decorator]
def convert_all(self: Any, after: int = 0) -> None:  # noqa: ANN401 - Celery has no types
    page = self.step.run("page", next_video_ids, after, limit=200)
    waiting = list(page)
    running: dict[Call, int] = {}  # type: ignore[type-arg]
    while waiting or running:
        while waiting and len(running) < 50:  # noqa: PLR2004 - as in the manual
            video_id = waiting.pop(0)
            running[self.step.start(f"convert:{video_id}", convert.s(video_id))] = video_id
        call = self.step.receive("next", running)
        video_id = running.pop(call)
        self.step.run(f"record:{video_id}", record, video_id, call.get(propagate=False))
    if page:
        raise self.replace(self.s(page[-1]))


@_task(name="window.in_turn", bind=True)  # type: ignore[untyped-decorator]
def in_turn(self: Any, way: str, count: int) -> None:  # noqa: ANN401 - as above
    for index in range(count):
        if way == "called":
            self.step.call("convert", convert.s(index))
        else:
            self.step.receive("next", self.step.start("convert", convert.s(index))).get()


def _send(system: str, mode: str, jobs: list[Job]) -> None:
    number = jobs[0].number
    finish = everyday_app.task.si(number, 0)
    match mode.split():
        case ["window", count]:
            convert_all.apply_async((item_ids(number, int(count)).start - 1,), link=finish)
        case ["called" | "started" as way, count]:
            in_turn.apply_async((way, int(count)), link=finish)
        case _:
            send_jobs(system, mode, jobs)


if __name__ == "__main__":
    main(_send)
