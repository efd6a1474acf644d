"""Retry transient store errors until a deadline."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

from outbox_core.domain.errors import AccessDeniedError, TransientError

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.ports.runtime import Clock

_T = TypeVar("_T")

_INITIAL_BACKOFF_S = 0.02
_MAX_BACKOFF_S = 1.0


def retry_transient(clock: Clock, deadline: float, call: Callable[[], _T], *, retry_denied: bool = False) -> _T:
    """Retry `call` on TransientError with exponential backoff, and raise the last error at `deadline`.

    `deadline` is in monotonic time, and `call` must be safe to repeat. AccessDeniedError is raised immediately unless
    `retry_denied` is set, which is for writes whose loss would repeat finished work.
    """
    backoff = _INITIAL_BACKOFF_S
    while True:
        try:
            return call()
        except TransientError as error:
            if clock.monotonic() + backoff >= deadline or (isinstance(error, AccessDeniedError) and not retry_denied):
                raise
        clock.sleep(backoff)
        backoff = min(2 * backoff, _MAX_BACKOFF_S)
