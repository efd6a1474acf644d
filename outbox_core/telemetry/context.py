"""The fields that are added to log records, and a limit on repeated messages.

They are local to the thread or async task that binds them, and never affect behaviour.
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from datetime import timedelta
from threading import Lock
from types import MappingProxyType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


_NOTHING: Mapping[str, str] = MappingProxyType({})
_bound: ContextVar[Mapping[str, str]] = ContextVar("outbox_log_context", default=_NOTHING)

_MAX_ENTRIES = 1_000


@contextmanager
def bound(**names: str) -> Iterator[None]:
    """Add log fields for a block. Inner values override outer ones, and empty strings are ignored."""
    token = _bound.set({**_bound.get(), **{name: text for name, text in names.items() if text}})
    try:
        yield
    finally:
        _bound.reset(token)


def log_context() -> Mapping[str, str]:
    """Return the bound fields: any of tenant, worker, claim_id, effect_id, event_id, bot, attempt and consumer."""
    return _bound.get()


class LogThrottle:
    """Track when this process last logged each message. Thread-safe.

    Keys are external input, so only the last 1,000 are kept.
    """

    def __init__(self, period: timedelta = timedelta(hours=1)) -> None:
        self._period_s = period.total_seconds()
        self._said_at: dict[str, float] = {}
        self._lock = Lock()

    def is_time(self, what: str, now_s: float) -> bool:
        """Return whether `what` is due to be logged at `now_s`, and if so record it as logged."""
        with self._lock:
            logged_at = self._said_at.get(what)
            if logged_at is not None and now_s < logged_at + self._period_s:
                return False
            self._said_at.pop(what, None)
            if len(self._said_at) >= _MAX_ENTRIES:
                del self._said_at[next(iter(self._said_at))]
            self._said_at[what] = now_s
            return True
