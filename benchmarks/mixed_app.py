"""`everyday_app` with a mixture of calls. The sender chooses the kind of each by its number."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks.everyday_app import Job, app, main
from outbox_core import DurableTask

if TYPE_CHECKING:
    from collections.abc import Callable

_task: Callable[..., Any] = partial(app.task, base=DurableTask, shared=False)
app.conf.update(result_backend="outbox", task_ignore_result=False)


def _echo(number: int) -> dict[str, object]:
    return {"id": number, "text": f"order {number}"}


async def _echo_later(number: int) -> dict[str, object]:
    return _echo(number)


def _fail(number: int) -> None:
    raise ValueError(f"order {number} is unknown")


def _fail_once(self: Any, number: int) -> None:  # noqa: ANN401 - Celery has no types
    if not self.request.retries:
        raise self.retry(exc=ConnectionError(number), countdown=0)


def _order(self: Any, number: int) -> None:  # noqa: ANN401 - as above
    self.step.run(f"reserve-{number}", _echo, number)
    self.step.run("charge", _echo, number)


def _approval(self: Any, number: int) -> None:  # noqa: ANN401 - as above
    self.step.call("check", plain.s(number))
    self.step.receive("answer", "approved", timeout=0)


plain = _task(name="mixed.plain")(_echo)
_order_task = _task(name="mixed.order", bind=True)(_order)
_TASKS = (
    *[plain] * 30,
    *[_order_task] * 6,
    *[_task(name="mixed.async")(_echo_later)] * 5,
    *[_task(name="mixed.unique", unique_key=lambda number: number)(_echo)] * 2,
    *[_task(name="mixed.ordered", ordering_key=lambda number: number)(_echo)] * 2,
    *[_task(name="mixed.retried", bind=True)(_fail_once)] * 2,
    *[_task(name="mixed.failed")(_fail)] * 2,
    _task(name="mixed.approval", bind=True)(_approval),
)


def _send(_system: str, _mode: str, jobs: list[Job]) -> None:
    with app.outbox.batch():
        for job in jobs:
            _TASKS[job.number % len(_TASKS)].apply_async((job.number,), tenant=job.tenant)


if __name__ == "__main__":
    main(_send)
