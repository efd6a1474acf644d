"""Trace context for events and effects. Tracing never affects behaviour, and no call raises."""

from __future__ import annotations

from contextlib import nullcontext
from types import MappingProxyType
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.effects.model import Effect
    from outbox_core.events.model import Event, NewEvent


class Spans(Protocol):
    """Propagate trace context through events and effects, so that each event has its own trace (O05).

    A carrier holds W3C trace context: `traceparent` and optionally `tracestate`. An invalid carrier is passed on
    unchanged and continues no trace.
    """

    def append(self, tenant_id: str, events: Sequence[NewEvent]) -> AbstractContextManager[Mapping[str, str]]:
        """Trace an append. The context manager yields the carrier for events that have none."""

    def enqueue(self, tenant_id: str, task_id: str) -> AbstractContextManager[Mapping[str, str]]:
        """Trace a task call. The context manager yields the carrier for the task."""

    def drain(self, tenant_id: str, events: Sequence[Event]) -> AbstractContextManager[None]:
        """Trace the matching of a batch, in a span linked to each event's context."""

    def drained(self, event: Event) -> AbstractContextManager[Mapping[str, str]]:
        """Trace the matching of one event within `drain`, yielding the carrier for its effects.

        The span belongs to the event's trace and links to the batch's span. Called only for events with a carrier.
        """

    def run(self, effect: Effect, bot_id: str) -> AbstractContextManager[None]:
        """Trace the run of an effect, continuing its trace context."""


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
