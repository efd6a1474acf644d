"""The context of the current work, as log fields and traces, and a limit on repeated log messages.

Context never affects behaviour. Log fields are local to the thread or async task that binds them.
"""

# ruff: noqa: ARG002 - `Spans` ignores what its subclass records

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from datetime import timedelta
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.common.process import PerProcess, new_lock

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.model.outcomes import Failed
    from outbox_core.engine.workflows.steps import Signal, StoredStep


_NOTHING: Mapping[str, str] = MappingProxyType({})
_bound: ContextVar[Mapping[str, str]] = ContextVar("outbox_log_context", default=_NOTHING)

logged_step: ContextVar[str] = ContextVar("outbox_logged_step", default="")
"""The label of the step whose function is running. It is not one of the bound fields, which a step would copy."""

TRACE_PARENT = "traceparent"
TRACE_STATE = "tracestate"
CARRIER_ENTRIES = (TRACE_PARENT, TRACE_STATE)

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
    """Return the fields of the current work, such as task_id, task_name, step, tenant and attempt."""
    step = logged_step.get()
    return {**_bound.get(), "step": step} if step else _bound.get()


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


class TracedJob(Protocol):
    """A `Job`, whose module imports this one."""

    effect: Effect
    result: Any

    @property
    def members(self) -> Sequence[TracedJob]:
        """It and the others of its batch."""


class OpenSpan:
    """A span that has started. This base class records nothing."""

    def current(self) -> AbstractContextManager[None]:
        """Make it the parent of the spans and calls in the block."""
        return nullcontext()

    def end(self, failure: Failed | None) -> None:
        """End it, as an error if its work has failed."""


class Spans:
    """Propagates trace context through events, calls and signals.

    A carrier holds W3C trace context: `traceparent` and optionally `tracestate`. An invalid carrier is passed on
    unchanged and continues no trace. This base class creates no spans, and only passes on each event's carrier.
    No call raises.
    """

    is_on = False
    """Whether it creates spans. The code that every task or step runs checks this, in order to save the calls."""

    def carrier(self) -> Mapping[str, str]:
        """Return the carrier of the current span, which is empty if there is none."""
        return _NOTHING

    def append(self, tenant_id: str, events: Sequence[Traced]) -> AbstractContextManager[Mapping[str, str]]:
        """Trace an append. The context manager yields the carrier for events that have none."""
        return _EMPTY_CARRIER

    def enqueue(self, calls: Sequence[NewTask]) -> AbstractContextManager[Sequence[NewTask]]:
        """Trace the write of calls. The context manager yields them with the carriers to store."""
        return nullcontext(calls)

    def signal(self, tenant_id: str, signal: Signal) -> AbstractContextManager[Signal]:
        """Trace the write of a signal. The context manager yields it with its `sender`."""
        return nullcontext(signal)

    def drain(self, tenant_id: str, events: Sequence[Traced]) -> AbstractContextManager[None]:
        """Trace the matching of a batch."""
        return nullcontext()

    def drained(self, tenant_id: str, event: Traced) -> AbstractContextManager[Mapping[str, str]]:
        """Trace the matching of one event that has a carrier, within `drain`. Yields the carrier for its effects."""
        return nullcontext(event.trace)

    def job(self, job: TracedJob, default_queue: str) -> AbstractContextManager[None]:
        """Let `run` trace a job and the others of its batch. Their spans end after the block, with their outcomes."""
        return nullcontext()

    def run(self, job: TracedJob, name: str) -> AbstractContextManager[None]:
        """Make the job's span the current one in the block. The first call starts it, in the effect's trace."""
        return nullcontext()

    def step(
        self, job: TracedJob, name: str, step: StoredStep, signal: Signal | None = None, *, is_root: bool = False
    ) -> OpenSpan:
        """Start the span of a step. It and the job's span link to the sender of the `signal` that it has taken.

        If it `is_root`, it starts a new trace, which also has the job's later steps.
        """
        return OpenSpan()
