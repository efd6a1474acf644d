"""The function of a batch task, beneath Celery's wrappers. They see one call at a time, and so retry each by itself."""

from __future__ import annotations

import inspect
import sys
from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from typing import TYPE_CHECKING, Any

from celery.exceptions import Retry

from outbox_core.engine.model.batches import BatchCall, Fails, Retries, Succeeds
from outbox_core.engine.run.running import assigned
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.batches import Mark

instead_of_function: ContextVar[tuple[Any, Callable[[Callable[..., Any]], object]] | None] = ContextVar(
    "outbox_instead_of_function", default=None
)
"""The task that is about to be called, and what is then to be done with its function."""


class RunningBatch:
    """One call of a task's function for a batch, and the retries that it has asked for."""

    def __init__(self, task: Any) -> None:
        self.task = task
        self.retries: list[Retries] = []
        self.failure: Fails | None = None

    @property
    def mark(self) -> Mark:
        """The mark for the calls that the function has not marked."""
        return self.retries[-1] if self.retries else self.failure or Succeeds()

    def call(self, function: Callable[..., Any], calls: Sequence[BatchCall]) -> None:
        """Call the function. Its exceptions propagate."""
        self.failure = None
        try:
            with assigned(running_batch, self):
                _require_run(function(list(calls)))
        except Exception as error:
            self.failure = Fails(error, error.__traceback__)
            raise

    def retry(self, options: dict[str, Any]) -> Retry:
        """Retry each unmarked call. As in Celery, that holds even if the function catches the exception."""
        self.retries.append(Retries({"exc": sys.exception(), **options}))
        retry = Retry("the batch is retried")
        if options.get("throw", True):
            raise retry
        return retry


running_batch: ContextVar[RunningBatch | None] = ContextVar("outbox_running_batch", default=None)


def for_batches(task: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a task's function. Called directly, it takes a list of calls. An eager call is a batch of one."""

    @wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        instead = instead_of_function.get()
        if instead is not None and instead[0] is task:
            with assigned(instead_of_function, None):  # The class's `__call__` may call it again.
                return instead[1](function)
        request = task.request
        if request.called_directly:
            return function(*args, **kwargs)
        call = BatchCall(id=request.id, args=args, kwargs=kwargs, retries=request.retries, request=request)
        mark = call_function(task, function, [call])
        return conclude(task, call.mark or mark)

    return run


def call_function(task: Any, function: Callable[..., Any], calls: Sequence[BatchCall]) -> Mark:
    """Call the function, and return the mark for the calls that it has not marked."""
    batch = RunningBatch(task)
    with suppress(Exception):  # Each call raises it again.
        batch.call(function, calls)
    return batch.mark


def _require_run(returned: object) -> None:
    if inspect.isgenerator(returned) or inspect.iscoroutine(returned):
        returned.close()
        raise InvalidInputError("the task returned a generator or a coroutine, so its code has not run")


def conclude(task: Any, mark: Mark) -> object:
    """End the task's current request as a mark says."""
    if isinstance(mark, Succeeds):
        return mark.value
    if isinstance(mark, Fails):
        raise mark.fresh()
    return task.retry(**{**mark.options, "throw": True})
