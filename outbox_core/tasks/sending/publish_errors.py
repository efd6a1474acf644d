"""Let an application's handlers for a failed publish catch a call that could not be stored."""

from __future__ import annotations

from contextlib import contextmanager
from functools import cache
from typing import TYPE_CHECKING

from kombu.exceptions import OperationalError

from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def failing_as_publish() -> Iterator[None]:
    """Make the block's TransientError also kombu's OperationalError, which Celery raises if the broker is down."""
    try:
        yield
    except TransientError as error:
        original: type = type(error)
        error.__class__ = _publish_error(original)
        raise


@cache
def _publish_error(original: type) -> type:
    if issubclass(original, OperationalError):
        return original
    namespace = {"__module__": original.__module__, "__reduce__": lambda error: (original, error.args, vars(error))}
    return type(original.__name__, (original, OperationalError), namespace)
