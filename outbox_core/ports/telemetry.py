"""Counters, alarms and spans. They never affect behaviour, and no call raises."""

from __future__ import annotations

from contextlib import nullcontext
from enum import StrEnum
from types import MappingProxyType
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.domain.effect import Effect, Settlement
    from outbox_core.domain.event import Event, NewEvent


class Count(StrEnum):
    """Monotonic counters reported by workers."""

    FENCED_OUT = "fenced_out"
    """Writes rejected because their claim was stale."""

    HOLES_FILLED = "holes_filled"
    """Sequence numbers tombstoned after the grace period."""

    ROWS_MADE = "rows_made"
    """Effects created by drains."""

    EVENTS_DRAINED = "events_drained"
    """Sequence numbers drained."""

    SETTLED = "settled"
    """Settlements, by edge."""

    RUNS = "runs"
    """Finished runs, by bot."""

    RUN_SECONDS = "run_seconds"
    """Total run time, by bot."""


class Alarm(StrEnum):
    """A condition that needs an operator. Reported as a gauge and one error log per subject."""

    UNKNOWN_KIND = "unknown_kind"
    """Effects have waited longer than UNKNOWN_KIND_ALARM for a worker that knows their kind or bot (E23)."""

    DEAD_EVENT = "dead_event"
    """An event was dead-lettered."""

    UNREADABLE_RULE = "unreadable_rule"
    """A stored subscription does not decode, so it matches nothing."""

    COUNTER_BELOW_CURSOR = "counter_below_cursor"
    """A tenant's counter is below its cursor, for example after restoring an older backup."""

    CONSUMER_STOPPED = "consumer_stopped"
    """A consumer waits for an operator."""

    CONSUMER_PARKED = "consumer_parked"
    """A delivery was dead-lettered."""

    UNKNOWN_LIFECYCLE_EVENT = "unknown_lifecycle_event"
    """A newer version wrote a type of event that a consumer's process does not know."""

    UNCONSUMED_QUEUE = "unconsumed_queue"
    """A named queue has due effects and no worker."""
    UNREADABLE_SCHEDULE = "unreadable_schedule"
    """A stored schedule is invalid, so it appends no events."""


class Meters(Protocol):
    """Record counters and alarms. Calls are buffered and never access the store."""

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """Increment a counter. `label` must have low cardinality."""
        ...

    def alarm(self, alarm: Alarm, subject: str, text: str) -> None:
        """Raise an alarm for a subject such as a tenant or bot. Repeated calls keep it active."""
        ...

    def settled(self, effect: Effect, settlement: Settlement) -> None:
        """Count a settlement that was written."""
        ...


class NoMeters:
    """Discard counters and alarms."""

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """Do nothing."""

    def alarm(self, alarm: Alarm, subject: str, text: str) -> None:
        """Do nothing."""

    def settled(self, effect: Effect, settlement: Settlement) -> None:
        """Do nothing."""


class Spans(Protocol):
    """Propagate trace context through events and effects, so that each event has its own trace (O05).

    A carrier holds W3C trace context: `traceparent` and optionally `tracestate`. An invalid carrier is passed on
    unchanged and continues no trace.
    """

    def append(self, tenant_id: str, events: Sequence[NewEvent]) -> AbstractContextManager[Mapping[str, str]]:
        """Trace an append. The context manager yields the carrier for events that have none."""
        ...

    def enqueue(self, tenant_id: str, task_id: str) -> AbstractContextManager[Mapping[str, str]]:
        """Trace a task call. The context manager yields the carrier for the task."""
        ...

    def drain(self, tenant_id: str, events: Sequence[Event]) -> AbstractContextManager[None]:
        """Trace the matching of a batch, in a span linked to each event's context."""
        ...

    def drained(self, event: Event) -> AbstractContextManager[Mapping[str, str]]:
        """Trace the matching of one event within `drain`, yielding the carrier for its effects.

        The span belongs to the event's trace and links to the batch's span. Called only for events with a carrier.
        """
        ...

    def run(self, effect: Effect, bot_id: str) -> AbstractContextManager[None]:
        """Trace the run of an effect, continuing its trace context."""
        ...


_NOTHING: AbstractContextManager[Mapping[str, str]] = nullcontext(MappingProxyType({}))


class NoSpans:
    """Create no spans, and pass on each event's trace context."""

    def append(
        self,
        tenant_id: str,  # noqa: ARG002 - the port's names
        events: Sequence[NewEvent],  # noqa: ARG002 - as above
    ) -> AbstractContextManager[Mapping[str, str]]:
        """Return a context manager that yields an empty carrier."""
        return _NOTHING

    def enqueue(self, tenant_id: str, task_id: str) -> AbstractContextManager[Mapping[str, str]]:  # noqa: ARG002
        """Return a context manager that yields an empty carrier."""
        return _NOTHING

    def drain(self, tenant_id: str, events: Sequence[Event]) -> AbstractContextManager[None]:  # noqa: ARG002
        """Return a no-op context manager."""
        return nullcontext()

    def drained(self, event: Event) -> AbstractContextManager[Mapping[str, str]]:
        """Return a context manager that yields the event's carrier."""
        return nullcontext(event.trace)

    def run(self, effect: Effect, bot_id: str) -> AbstractContextManager[None]:  # noqa: ARG002 - the port's names
        """Return a no-op context manager."""
        return nullcontext()
