"""Fail a check if a task's own `apply_async` defers its call with `on_commit`, which a crash can then lose."""

from __future__ import annotations

import inspect
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.tasks import framework

_calls: ContextVar[int] = ContextVar("outbox_calls", default=0)


def note_call() -> None:
    """Count a durable call."""
    _calls.set(_calls.get() + 1)


def watch_for_deferral(cls: Any, name: str) -> None:
    """Wrap a method of a concrete task class."""
    own = vars(cls).get(name)

    @wraps(getattr(cls, name))
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        call = getattr(super(cls, self), name) if own is None else partial(own, self)
        host = framework.current()
        hooks = host.commit_hooks()
        calls = _calls.get()
        result = call(*args, **kwargs)
        if host.commit_hooks() > hooks and _calls.get() == calls and not self.app.conf.task_always_eager:
            detail = f"{name}() of task {self.name} added an on_commit function instead of making the call"
            checks_of(self.app).fail(Check.CALL_DEFERRED_TO_COMMIT, self.name, detail)
        return result

    if own is None or inspect.isfunction(own):
        setattr(cls, name, method)
