"""The text that Celery shows for a call's arguments and exceptions."""

from __future__ import annotations

from typing import Any

from celery.exceptions import Retry
from celery.utils.saferepr import saferepr

DEFAULT_LEVELS = 3

_SCALARS = frozenset({int, float, bool, type(None)})
_MAX_PLAIN_ITEMS = 32


def arguments_repr(arguments: Any, max_chars: int | None, levels: int = DEFAULT_LEVELS) -> str:
    """Return what `saferepr` does. For a few short values, `repr` gives the same text several times faster."""
    if max_chars and type(arguments) in {tuple, dict} and len(arguments) <= _MAX_PLAIN_ITEMS:
        items = (*arguments, *arguments.values()) if isinstance(arguments, dict) else arguments
        if all(type(item) in _SCALARS or (type(item) is str and len(item) < max_chars) for item in items):
            text = repr(arguments)
            has_escapes = "\\" in text or '"' in text
            if len(text) < max_chars and not has_escapes:
                return text
    return str(saferepr(arguments, max_chars, levels))


def exception_repr(error: BaseException) -> str:
    """Return an exception as Celery's events show it. A retry is shown as its cause, if it has one."""
    cause = error.exc if isinstance(error, Retry) else None
    return str(saferepr(cause or error))
