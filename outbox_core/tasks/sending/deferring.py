"""Warn if a task's own `apply_async` defers its call with `on_commit`, because a crash can then lose the call."""

from __future__ import annotations

import inspect
import logging
from contextvars import ContextVar
from functools import cache, partial, wraps
from typing import Any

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
            _warn(self.name)
        return result

    if own is None or inspect.isfunction(own):
        setattr(cls, name, method)


@cache
def _warn(name: str) -> None:
    logging.getLogger("outbox.run").warning(
        "task %s: its class defers the call with on_commit, so a crash just after the commit loses it; "
        "remove the deferral, and the call joins the transaction",
        name,
    )
