"""Divert Celery's own `send_task`, beneath every override and patch of it.

Applications and libraries override `send_task`, or wrap it on the class or the app, before or after `install`. Each
of those ends by calling Celery's function, and has its own reference to it. So that function's code is replaced. For an
app without an outbox, it runs a copy of the original.
"""

from __future__ import annotations

import gc
import inspect
from functools import cache, partial
from types import FunctionType
from typing import TYPE_CHECKING, Any

from celery import Celery
from celery.app import base

from outbox_core.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable


def divert_send_task(app: Any, send: Callable[..., Any]) -> None:
    """Call `send` with the arguments that reach Celery's `send_task` for this app."""
    _divert()
    app.outbox_send_task = send


def publisher(app: Any) -> Callable[..., Any]:
    """Return Celery's own `send_task` for an app."""
    return partial(_divert(), app)


def _send_task(self: Any, /, *args: Any, **options: Any) -> Any:
    """This code runs with the globals of Celery's module."""
    return self.outbox_send_task(*args, **options)


@cache
def _divert() -> FunctionType:
    function = _celerys_function()
    original = FunctionType(function.__code__, function.__globals__, function.__name__, function.__defaults__)
    original.__kwdefaults__ = function.__kwdefaults__
    Celery.outbox_send_task = original
    vars(function)["__signature__"] = inspect.signature(original)
    function.__code__ = _send_task.__code__
    function.__defaults__ = None
    return original


def _celerys_function() -> FunctionType:
    """A patch that does not set `__wrapped__` hides the function, which still refers to its module's globals."""
    function = inspect.unwrap(Celery.send_task)
    if _is_celerys(function):
        return function  # type: ignore[no-any-return]
    for function in gc.get_referrers(vars(base)):
        if _is_celerys(function):
            return function  # type: ignore[no-any-return]
    raise ConfigurationError("Celery.send_task has been replaced; call install(app) before the code that does that")


def _is_celerys(function: object) -> bool:
    is_own = type(function) is FunctionType and function.__globals__ is vars(base)
    return is_own and function.__code__.co_qualname == "Celery.send_task"  # type: ignore[attr-defined]
