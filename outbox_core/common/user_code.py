"""Check the functions and objects that applications pass in, and interpret their exceptions."""

from __future__ import annotations

import inspect
import signal
import sys
import traceback
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.errors import BotOverstayedError, DefinitiveError, InvalidInputError, RunCancelledError

if TYPE_CHECKING:
    import logging
    from collections.abc import Callable, Mapping, Sequence


_REMEDY = "do the work before returning, with asyncio.run() for async code"


def is_loaded_instance(value: object, module: str, name: str) -> bool:
    """Like `isinstance`, for a class of a module that may not have been imported."""
    return isinstance(value, getattr(sys.modules.get(module), name, ()))


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return a signature, even if an annotation uses a name that is imported only for type checkers."""
    if sys.version_info >= (3, 14):
        import annotationlib  # noqa: PLC0415 - new in this version

        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
    return inspect.signature(function)


def positional_parameters(function: Callable[..., object]) -> tuple[str, ...]:
    """Return the names of the parameters that take positional arguments, or none if they cannot be read."""
    try:
        parameters = signature_of(function).parameters.values()
    except (TypeError, ValueError):
        return ()
    return tuple(one.name for one in parameters if one.kind in {one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD})


def has_refused(
    function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object], error: TypeError
) -> bool:
    """Return whether an error means that a function does not take these arguments, and so has not begun."""
    inner = inspect.unwrap(function)
    if any(frame.f_code is getattr(inner, "__code__", None) for frame, _ in traceback.walk_tb(error.__traceback__)):
        return False
    try:
        signature_of(function).bind(*args, **kwargs)
    except TypeError:
        return "argument" in str(error)
    return False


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


def catchable(kind: type[Any] = Exception) -> tuple[type[Exception], ...]:
    """Return the classes for an `except` clause that catches every error of a kind, but lets a soft time limit pass.

    Celery's SoftTimeLimitExceeded is an ordinary exception that can be raised in any line that a task runs. A handler
    that caught it would cancel the limit. Python evaluates the clause once the exception has been raised.
    """
    return () if _is_time_limit(sys.exception()) else (kind,)


class SuppressErrors(suppress):
    """Like `suppress(Exception)`, but lets a soft time limit pass."""

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> bool:
        return isinstance(error, Exception) and not _is_time_limit(error)


def _is_time_limit(error: BaseException | None) -> bool:
    return is_loaded_instance(error, "billiard.exceptions", "SoftTimeLimitExceeded")


def reraise_shutdown(error: BaseException) -> None:
    """Raise `error` again if a signal caused it to stop the process. A plain `sys.exit()` is an ordinary failure."""
    if not isinstance(error, Exception | BotOverstayedError) and is_shutdown(error):
        raise error


def is_shutdown(error: BaseException) -> bool:
    """Return whether an error that is not an Exception has stopped the code from outside."""
    ctrl_c = isinstance(error, KeyboardInterrupt) and signal.getsignal(signal.SIGINT) is signal.default_int_handler
    return ctrl_c or isinstance(error, RunCancelledError) or stops_greenlet(error) or _raised_by_signal_handler(error)


def stops_greenlet(error: BaseException) -> bool:
    """Recognise how the gevent pool ends a task: at its time limit, or when it is terminated."""
    gevent = sys.modules.get("gevent")
    return gevent is not None and isinstance(error, gevent.Timeout | gevent.GreenletExit)


def _raised_by_signal_handler(error: BaseException) -> bool:
    """Recognise a handler by its argument, the frame it interrupted. Some uninstall themselves before raising.

    That need not be the frame just before it in the traceback, because Cython code, such as psycopg's, adds its own.
    """
    outer: set[int] = set()
    for frame, _ in traceback.walk_tb(error.__traceback__):
        names, varargs, _, values = inspect.getargvalues(frame)
        extra = values.get(varargs or "")
        if any(id(value) in outer for value in (*map(values.get, names), *(extra if isinstance(extra, tuple) else ()))):
            return True
        outer.add(id(frame))
    return False


def log_failure(logger: logging.Logger, error: BaseException, message: str, *args: object) -> None:
    """Log a failed attempt with its traceback, and report it to Sentry if the application has imported its SDK."""
    logger.error(message, *args, exc_info=error, stacklevel=2)
    # Version 3 of the SDK does not capture log records by default. Version 2 does, and discards this duplicate.
    if capture := getattr(sys.modules.get("sentry_sdk"), "capture_exception", None):
        capture(error)
