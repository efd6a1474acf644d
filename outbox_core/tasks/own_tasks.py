"""The outbox's own tasks derive from the app's task class, as Celery's do, but not from its behaviour."""

from __future__ import annotations

import inspect
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from celery import Task, signals, states

from outbox_core.errors import RetryLater
from outbox_core.tasks.internals import BINDING_ATTRIBUTES
from outbox_core.tasks.task import DurableTask

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_NO_AUTORETRY = {"autoretry_for": (), "dont_autoretry_for": (), "retry_backoff": False, "retry_kwargs": {}}
"""Celery reads these options from a task, but its class does not define them."""


def own_class(app: Any, cls: type) -> type:
    """Return a subclass of `cls` and of `app.Task`. Whatever the latter overrides is restored."""
    original = DurableTask if issubclass(app.Task, DurableTask) else Task
    overridden = {name for base in app.Task.__mro__ if base not in original.__mro__ for name in vars(base)}
    names = {name for name in overridden - BINDING_ATTRIBUTES if name == "__call__" or not name.startswith("__")}
    restored = {name: inspect.getattr_static(original, name) for name in names if hasattr(original, name)}
    defaults = type("Defaults", (Task,), {**restored, **_NO_AUTORETRY})
    bases = (defaults, app.Task) if cls is Task else (cls, defaults, app.Task)
    return type(cls.__name__, bases, {"outbox_ordinary": not issubclass(cls, DurableTask)})


@contextmanager
def task_signals(task: Any, run_id: str, headers: Mapping[str, Any]) -> Iterator[None]:
    """Send `task_prerun` and `task_postrun` around application code that has no call of its own."""
    call = {"sender": task, "task": task, "task_id": run_id, "args": (), "kwargs": {}}
    state = states.SUCCESS
    result = None
    task.push_request(headers, id=run_id, task=task.name, args=(), kwargs={}, delivery_info={}, called_directly=False)
    try:
        signals.task_prerun.send(**call)
        yield
    except BaseException as error:
        state = states.RETRY if isinstance(error, RetryLater) else states.FAILURE
        result = error
        raise
    finally:
        signals.task_postrun.send(**call, retval=result, state=state)
        task.pop_request()
