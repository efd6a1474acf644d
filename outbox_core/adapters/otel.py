"""Spans by OpenTelemetry (the extra `otel`): each event's trace is its own, however batches mix (O05)."""

from __future__ import annotations

import logging
import time
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from opentelemetry import context as contexts
from opentelemetry import trace
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from outbox_core.domain.effect import bounded
from outbox_core.domain.errors import RetryLater
from outbox_core.domain.throttle import LogThrottle

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextvars import Token

    from opentelemetry.context import Context
    from opentelemetry.trace import SpanContext, Tracer, TracerProvider

    from outbox_core.domain.effect import Effect
    from outbox_core.domain.event import Event, NewEvent

_T = TypeVar("_T")

NAME = "outbox_core"
"""The instrumentation scope, by which a backend tells our spans from others."""

MAX_LINKS = 128
"""As many as OpenTelemetry keeps of one span; a batch has up to EVENT_BATCH events."""

MAX_CARRIER_CHARS = 512
"""A `traceparent` that is longer is none, and a `tracestate` that is longer is left out."""

_PARENT, _STATE = "traceparent", "tracestate"
_SYSTEM = "effect_outbox"

_propagator = TraceContextTextMapPropagator()
_log = logging.getLogger("outbox.traces")
_said = LogThrottle()


class OtelSpans:
    """Implements ports.telemetry.Spans over a provider of tracers, which is asked at each span.

    Nothing that the provider, its processors or its exporters raise gets past here: work goes on without its span.
    """

    def __init__(self, provider: Callable[[], TracerProvider] = trace.get_tracer_provider) -> None:
        self._provider = provider

    @contextmanager
    def append(self, tenant_id: str, events: Sequence[NewEvent]) -> Iterator[Mapping[str, str]]:
        """See the port. The span is linked to the events that come with a context of their own."""
        attributes = _attributes("send", "append", tenant_id, len(events), events[0].event_id if events else "")
        links = _links(event.trace for event in events)
        with self._span("outbox append", SpanKind.PRODUCER, attributes, links=links) as span:
            yield _carrier_of(span)

    @contextmanager
    def drain(self, tenant_id: str, events: Sequence[Event]) -> Iterator[None]:
        """See the port."""
        attributes = _attributes("receive", "drain", tenant_id, len(events), events[0].event_id if events else "")
        links = _links(event.trace for event in events)
        with self._span("outbox drain", SpanKind.CONSUMER, attributes, links=links):
            yield

    @contextmanager
    def drained(self, event: Event) -> Iterator[Mapping[str, str]]:
        """See the port."""
        parent = _context_of(event.trace)
        if parent is None:
            yield event.trace
            return
        attributes = _attributes("receive", "match", event.tenant_id, 1, event.event_id)
        links = _current_link()
        with self._span("outbox match", SpanKind.INTERNAL, attributes, parent=parent, links=links) as span:
            # The event's own where none was made.
            yield _carrier_of(span) or event.trace

    @contextmanager
    def run(self, effect: Effect, bot_id: str) -> Iterator[None]:
        """See the port. What was current before, such as the span of a Celery task, is linked: it is no cause."""
        attributes = {
            **_attributes("process", "run", effect.tenant_id, 1, effect.event_id),
            "outbox.effect_id": effect.effect_id,
            "outbox.bot": bot_id,
            "outbox.attempt": effect.attempts + 1,
        }
        parent = _context_of(effect.trace) or contexts.Context()
        links = _current_link()
        with self._span(f"outbox run {bot_id}", SpanKind.CONSUMER, attributes, parent=parent, links=links):
            yield

    @contextmanager
    def _span(
        self,
        name: str,
        kind: SpanKind,
        attributes: Mapping[str, str | int],
        *,
        parent: Context | None = None,
        links: Sequence[Link],
    ) -> Iterator[Span | None]:
        """Make a span current for the block; give None where there is none. What the block raises is noted on it."""
        started = harmless(partial(self._start, name, kind, attributes, parent, links))
        if started is None:
            yield None
            return
        span, token = started
        try:
            yield span
        except BaseException as error:
            # RetryLater is an answer, not a failure.
            if not isinstance(error, RetryLater):
                harmless(partial(_note, span, error))
            raise
        finally:
            contexts.detach(token)
            harmless(partial(_end, span))

    def _start(
        self,
        name: str,
        kind: SpanKind,
        attributes: Mapping[str, str | int],
        parent: Context | None,
        links: Sequence[Link],
    ) -> tuple[Span, Token[Context]]:
        tracer: Tracer = self._provider().get_tracer(NAME)
        span = tracer.start_span(name, parent, kind, attributes, links)
        return span, contexts.attach(trace.set_span_in_context(span))


def _end(span: Span) -> None:
    span.end()


def _note(span: Span, error: BaseException) -> None:
    """Note a failure as its row tells it: by type and bounded text, without a traceback, and without our secrets."""
    kind = type(error).__name__
    span.set_status(Status(StatusCode.ERROR, kind))
    span.set_attribute("error.type", kind)
    span.add_event("exception", {"exception.type": kind, "exception.message": bounded(str(error))})


def _attributes(operation: str, name: str, tenant_id: str, count: int, event_id: str) -> dict[str, str | int]:
    """Return what the messaging conventions know of a span, and the tenant."""
    told: dict[str, str | int] = {
        "messaging.system": _SYSTEM,
        "messaging.operation.type": operation,
        "messaging.operation.name": name,
        "outbox.tenant": tenant_id,
    }
    return told | ({"messaging.message.id": event_id} if count == 1 else {"messaging.batch.message_count": count})


def _context_of(carrier: Mapping[str, str]) -> Context | None:
    """Return the context that a carrier names; None where it is none in W3C's form."""
    parent, state = carrier.get(_PARENT), carrier.get(_STATE)
    if not isinstance(parent, str) or len(parent) > MAX_CARRIER_CHARS:
        return None
    read = {_PARENT: parent}
    if isinstance(state, str) and len(state) <= MAX_CARRIER_CHARS:
        read[_STATE] = state
    context = harmless(lambda: _propagator.extract(read, contexts.Context()))
    return context if context and _spoken_of(context) is not None else None


def _spoken_of(context: Context | None) -> SpanContext | None:
    """Return the span context within a context, the current one if None; None where there is no valid one."""
    found = trace.get_current_span(context).get_span_context()
    return found if found.is_valid else None


def _carrier_of(span: Span | None) -> dict[str, str]:
    """Return the carrier of a span, else of what is current; empty where that is nothing."""
    carrier: dict[str, str] = {}
    context = None if span is None else trace.set_span_in_context(span)
    harmless(lambda: _propagator.inject(carrier, context))
    if len(carrier.get(_STATE, "")) > MAX_CARRIER_CHARS:
        del carrier[_STATE]
    return carrier


def _links(carriers: Iterator[Mapping[str, str]]) -> list[Link]:
    """Return a link to each context, once, and to no more than a span keeps."""
    found: dict[tuple[int, int], Link] = {}
    for carrier in carriers:
        spoken = _spoken_of(context) if carrier and (context := _context_of(carrier)) else None
        if spoken is not None:
            found.setdefault((spoken.trace_id, spoken.span_id), Link(spoken))
        if len(found) >= MAX_LINKS:
            break
    return list(found.values())


def _current_link() -> list[Link]:
    current = _spoken_of(None)
    return [] if current is None else [Link(current)]


def harmless(call: Callable[[], _T]) -> _T | None:
    """Call foreign code of tracing; None, and one warning an hour, where it raises."""
    try:
        return call()
    except Exception as error:  # noqa: BLE001 - the named edge: tracers and exporters are foreign code
        kind = type(error).__name__
        if _said.is_time(kind, time.monotonic()):
            _log.warning("a span could not be told: %s; the work goes on", kind)
        return None
