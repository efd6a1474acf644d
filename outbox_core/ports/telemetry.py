"""What a process tells of itself: counts, alarms and spans. Nothing decides by them, and no call raises."""

from __future__ import annotations

from contextlib import nullcontext
from enum import StrEnum
from types import MappingProxyType
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.domain.effect import Effect
    from outbox_core.domain.event import Event, NewEvent


class Count(StrEnum):
    """What only a worker knows; each only grows."""

    FENCED_OUT = "fenced_out"
    """Writes of a stale claim that changed nothing."""

    HOLES_FILLED = "holes_filled"
    """Numbers that were missing for longer than the grace, and hold a tombstone now."""

    ROWS_MADE = "rows_made"
    """Rows that a drain made new."""

    EVENTS_DRAINED = "events_drained"
    """Numbers that a cursor passed."""

    SETTLED = "settled"
    """Settlements, by the edge that they took."""

    RUNS = "runs"
    """Runs that ended, by their bot."""

    RUN_SECONDS = "run_seconds"
    """How long they took, by their bot."""


class Alarm(StrEnum):
    """A condition that somebody must see to: one Error log for each subject, and a gauge."""

    UNKNOWN_KIND = "unknown_kind"
    """Rows have waited for a worker that knows their kind or bot for longer than UNKNOWN_KIND_ALARM (E23)."""

    DEAD_EVENT = "dead_event"
    """An event was parked."""

    UNREADABLE_RULE = "unreadable_rule"
    """A stored subscription does not decode, so it matches nothing."""

    COUNTER_BELOW_CURSOR = "counter_below_cursor"
    """A tenant's counter stands below its cursor, as after a restore of an older copy."""

    CONSUMER_STOPPED = "consumer_stopped"
    """A consumer waits for an operator."""

    CONSUMER_PARKED = "consumer_parked"
    """A consumer's delivery was given up."""

    UNKNOWN_LIFECYCLE_EVENT = "unknown_lifecycle_event"
    """A newer version wrote a type of event that a consumer's process does not know."""

    SHARED_BROKER = "shared_broker"
    """Workers of another deployment consume from the same broker database."""

    CLOCK_OFF = "clock_off"
    """A process's clock is off by so much that messages may expire early."""


class Meters(Protocol):
    """Counts, and conditions that raised an alarm. No call asks the store: what is told is handed on later."""

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """Add to a count; `label` tells its kinds apart, and there are few of them."""
        ...

    def alarm(self, alarm: Alarm, subject: str, text: str) -> None:
        """Note that a condition holds now, for a subject such as a tenant or a bot; a repeat keeps it standing."""
        ...


class NoMeters:
    """Keeps nothing."""

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """Do nothing."""

    def alarm(self, alarm: Alarm, subject: str, text: str) -> None:
        """Do nothing."""


class Spans(Protocol):
    """Trace context travels in an event and in its rows, so that each event's trace is its own (O05).

    A carrier holds W3C trace context: `traceparent`, and `tracestate` where there is one. What comes from outside may
    be anything; a carrier that cannot be read is handed on as it is, and continues no trace.
    """

    def append(self, tenant_id: str, events: Sequence[NewEvent]) -> AbstractContextManager[Mapping[str, str]]:
        """Return a block in which events are appended; it gives the carrier for those that have none of their own."""
        ...

    def drain(self, tenant_id: str, events: Sequence[Event]) -> AbstractContextManager[None]:
        """Return a block in which a batch is matched: a span that is linked to the context of each event."""
        ...

    def drained(self, event: Event) -> AbstractContextManager[Mapping[str, str]]:
        """Return a block, within a `drain`, in which one event is matched; it gives the carrier for the event's rows.

        A span in the event's own trace, linked to that of the batch; it is asked only for events that have a carrier.
        """
        ...

    def run(self, effect: Effect, bot_id: str) -> AbstractContextManager[None]:
        """Return a block in which a row is run: a span that continues the row's context."""
        ...


_NOTHING: AbstractContextManager[Mapping[str, str]] = nullcontext(MappingProxyType({}))


class NoSpans:
    """Makes no span; what an event carries is handed on."""

    def append(
        self,
        tenant_id: str,  # noqa: ARG002 - the port's names
        events: Sequence[NewEvent],  # noqa: ARG002 - as above
    ) -> AbstractContextManager[Mapping[str, str]]:
        """Return a block that gives nothing."""
        return _NOTHING

    def drain(self, tenant_id: str, events: Sequence[Event]) -> AbstractContextManager[None]:  # noqa: ARG002
        """Return a block that does nothing."""
        return nullcontext()

    def drained(self, event: Event) -> AbstractContextManager[Mapping[str, str]]:
        """Return a block that gives the event's own."""
        return nullcontext(event.trace)

    def run(self, effect: Effect, bot_id: str) -> AbstractContextManager[None]:  # noqa: ARG002 - the port's names
        """Return a block that does nothing."""
        return nullcontext()
