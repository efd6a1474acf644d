"""Checks on user functions. Only bots and tasks are awaited; any other coroutine or generator would never run."""

from __future__ import annotations

import inspect

from outbox_core.domain.errors import DefinitiveError, InvalidInputError

_REMEDY = "do the work before returning, with asyncio.run() for async code"


def is_async(function: object) -> bool:
    """Return whether calling `function` creates a coroutine."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def require_synchronous(function: object, what: str, error: type[DefinitiveError] = InvalidInputError) -> None:
    """Raise `error` unless calling `function` executes its body."""
    if not callable(function):
        raise error(f"{what} must be a function, not a {type(function).__name__}")
    checks = (inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction)
    if any(check(code) for check in checks for code in (function, type(function).__call__)):
        raise error(f"{what} must be neither async nor a generator; {_REMEDY}")


def require_callbacks(**optional: object) -> None:
    """Raise InvalidInputError for a named argument that is neither None nor a synchronous function."""
    for name, function in optional.items():
        if function is not None:
            require_synchronous(function, name)


def is_lazy_view(value: object) -> bool:
    """Return whether `value` computes its items on demand. Files and cursors are iterators too, but defer no work."""
    if inspect.isgenerator(value):
        return value.__name__ == "<genexpr>"
    return isinstance(value, map | filter | zip | enumerate) or type(value).__module__ == "itertools"


def require_finished(result: object, what: str, error: type[DefinitiveError] = DefinitiveError) -> None:
    """Raise `error` if a function returned work that has not run: an awaitable, a generator or a lazy view."""
    if result is None or (inspect.isgenerator(result) and inspect.getgeneratorstate(result) == inspect.GEN_CLOSED):
        return
    if inspect.iscoroutine(result):
        result.close()  # The error below replaces Python's "never awaited" warning.
    if inspect.isawaitable(result) or inspect.isgenerator(result) or inspect.isasyncgen(result) or is_lazy_view(result):
        raise error(f"{what} returned a {type(result).__name__} that never ran; {_REMEDY}")
