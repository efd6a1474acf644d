"""The context of the current work, as log fields and traces, and a limit on repeated log messages.

Context never affects behaviour. Log fields are local to the thread or async task that binds them.
"""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from datetime import timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING, Protocol

from outbox_core.common.process import PerProcess, new_lock

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.effect import Effect


_NOTHING: Mapping[str, str] = MappingProxyType({})
_bound: ContextVar[Mapping[str, str]] = ContextVar("outbox_log_context", default=_NOTHING)

_MAX_ENTRIES = 1_000


_EMPTY_CARRIER: AbstractContextManager[Mapping[str, str]] = nullcontext(MappingProxyType({}))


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
        self._logged_at: dict[str, float] = {}
        self._lock = PerProcess(new_lock)

    def is_time(self, what: str, now_s: float) -> bool:
        """Return whether `what` is due to be logged at `now_s`, and if so record it as logged."""
        with self._lock.get():
            logged_at = self._logged_at.get(what)
            if logged_at is not None and now_s < logged_at + self._period_s:
                return False
            self._logged_at.pop(what, None)
            if len(self._logged_at) >= _MAX_ENTRIES:
                del self._logged_at[next(iter(self._logged_at))]
            self._logged_at[what] = now_s
            return True


class Traced(Protocol):
    """An event, as tracing sees it."""

    @property
    def event_id(self) -> str:
        """Its id."""

    @property
    def trace(self) -> Mapping[str, str]:
        """Its carrier, which may be empty."""


class Spans:
    """Propagates trace context through events and effects, so that each event has its own trace.

    A carrier holds W3C trace context: `traceparent` and optionally `tracestate`. An invalid carrier is passed on
    unchanged and continues no trace. This base class creates no spans, and only passes on each event's carrier.
    No call raises.
    """

    def append(self, tenant_id: str, events: Sequence[Traced]) -> AbstractContextManager[Mapping[str, str]]:  # noqa: ARG002
        """Trace an append. The context manager yields the carrier for events that have none."""
        return _EMPTY_CARRIER

    def enqueue(self, tenant_id: str, task_id: str) -> AbstractContextManager[Mapping[str, str]]:  # noqa: ARG002
        """Trace a task call. The context manager yields the carrier for the task."""
        return _EMPTY_CARRIER

    def drain(self, tenant_id: str, events: Sequence[Traced]) -> AbstractContextManager[None]:  # noqa: ARG002
        """Trace the matching of a batch."""
        return nullcontext()

    def drained(self, tenant_id: str, event: Traced) -> AbstractContextManager[Mapping[str, str]]:  # noqa: ARG002
        """Trace the matching of one event that has a carrier, within `drain`. Yields the carrier for its effects."""
        return nullcontext(event.trace)

    def run(self, effect: Effect, bot_id: str) -> AbstractContextManager[None]:  # noqa: ARG002
        """Trace the run of an effect, continuing its trace context."""
        return nullcontext()
