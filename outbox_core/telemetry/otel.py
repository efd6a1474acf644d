"""OpenTelemetry spans (the `otel` extra). Each event keeps its own trace across batches (O05)."""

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

from outbox_core.effects.outcomes import bounded
from outbox_core.errors import RetryLater
from outbox_core.telemetry.context import LogThrottle

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextvars import Token

    from opentelemetry.context import Context
    from opentelemetry.trace import SpanContext, Tracer, TracerProvider

    from outbox_core.effects.model import Effect
    from outbox_core.events.model import Event, NewEvent

_T = TypeVar("_T")

NAME = "outbox_core"
"""The instrumentation scope."""

MAX_LINKS = 128
"""OpenTelemetry's default limit on links per span. A batch has up to EVENT_BATCH events."""

MAX_CARRIER_CHARS = 512
"""A longer `traceparent` or `tracestate` is ignored."""

_PARENT, _STATE = "traceparent", "tracestate"
_SYSTEM = "effect_outbox"

_propagator = TraceContextTextMapPropagator()
_log = logging.getLogger("outbox.traces")
_warning_throttle = LogThrottle()


class OtelSpans:
    """Implements ports.telemetry.Spans, looking up the tracer provider for each span.

    Exceptions from the provider, processors and exporters are suppressed, and work continues without the span.
    """

    def __init__(self, provider: Callable[[], TracerProvider] = trace.get_tracer_provider) -> None:
        self._provider = provider

    @contextmanager
    def append(self, tenant_id: str, events: Sequence[NewEvent]) -> Iterator[Mapping[str, str]]:
        """See the port. The span is linked to the events that have their own trace context."""
        attributes = _attributes("send", "append", tenant_id, len(events), events[0].event_id if events else "")
        links = _links(event.trace for event in events)
        with self._span("outbox append", SpanKind.PRODUCER, attributes, links=links) as span:
            yield _carrier_of(span)

    @contextmanager
    def enqueue(self, tenant_id: str, task_id: str) -> Iterator[Mapping[str, str]]:
        """See the port."""
        attributes = _attributes("send", "enqueue", tenant_id, 1, task_id)
        with self._span("outbox enqueue", SpanKind.PRODUCER, attributes, links=()) as span:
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
            # Fall back to the event's context if no span was created.
            yield _carrier_of(span) or event.trace

    @contextmanager
    def run(self, effect: Effect, bot_id: str) -> Iterator[None]:
        """See the port. The current span, such as a Celery task's, becomes a link rather than the parent."""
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
        """Activate a span and record the block's exception on it. Yield None if it cannot be started."""
        started = suppress_errors(partial(self._start, name, kind, attributes, parent, links))
        if started is None:
            yield None
            return
        span, token = started
        try:
            yield span
        except BaseException as error:
            # RetryLater is not a failure.
            if not isinstance(error, RetryLater):
                suppress_errors(partial(_record_error, span, error))
            raise
        finally:
            contexts.detach(token)
            suppress_errors(partial(_end, span))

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


def _record_error(span: Span, error: BaseException) -> None:
    """Record the error's type and its truncated, redacted message, without a traceback."""
    kind = type(error).__name__
    span.set_status(Status(StatusCode.ERROR, kind))
    span.set_attribute("error.type", kind)
    span.add_event("exception", {"exception.type": kind, "exception.message": bounded(str(error))})


def _attributes(operation: str, name: str, tenant_id: str, count: int, event_id: str) -> dict[str, str | int]:
    """Return the tenant and the attributes of the messaging semantic conventions."""
    attributes: dict[str, str | int] = {
        "messaging.system": _SYSTEM,
        "messaging.operation.type": operation,
        "messaging.operation.name": name,
        "outbox.tenant": tenant_id,
    }
    return attributes | ({"messaging.message.id": event_id} if count == 1 else {"messaging.batch.message_count": count})


def _context_of(carrier: Mapping[str, str]) -> Context | None:
    """Extract a carrier's context, or return None if it is not in W3C format."""
    parent, state = carrier.get(_PARENT), carrier.get(_STATE)
    if not isinstance(parent, str) or len(parent) > MAX_CARRIER_CHARS:
        return None
    headers = {_PARENT: parent}
    if isinstance(state, str) and len(state) <= MAX_CARRIER_CHARS:
        headers[_STATE] = state
    context = suppress_errors(lambda: _propagator.extract(headers, contexts.Context()))
    return context if context and _span_context(context) is not None else None


def _span_context(context: Context | None) -> SpanContext | None:
    """Return the span context of `context` (by default the current one), or None if it is invalid."""
    found = trace.get_current_span(context).get_span_context()
    return found if found.is_valid else None


def _carrier_of(span: Span | None) -> dict[str, str]:
    """Return the carrier of `span`, or of the current span. Empty if there is neither."""
    carrier: dict[str, str] = {}
    context = None if span is None else trace.set_span_in_context(span)
    suppress_errors(lambda: _propagator.inject(carrier, context))
    if len(carrier.get(_STATE, "")) > MAX_CARRIER_CHARS:
        del carrier[_STATE]
    return carrier


def _links(carriers: Iterator[Mapping[str, str]]) -> list[Link]:
    """Return one link per distinct context, up to MAX_LINKS."""
    found: dict[tuple[int, int], Link] = {}
    for carrier in carriers:
        span_context = _span_context(context) if carrier and (context := _context_of(carrier)) else None
        if span_context is not None:
            found.setdefault((span_context.trace_id, span_context.span_id), Link(span_context))
        if len(found) >= MAX_LINKS:
            break
    return list(found.values())


def _current_link() -> list[Link]:
    current = _span_context(None)
    return [] if current is None else [Link(current)]


def suppress_errors(call: Callable[[], _T]) -> _T | None:
    """Call third-party tracing code. If it raises, return None and warn at most hourly per exception type."""
    try:
        return call()
    except Exception as error:  # noqa: BLE001 - tracers and exporters are third-party code
        kind = type(error).__name__
        if _warning_throttle.is_time(kind, time.monotonic()):
            _log.warning("could not record a span: %s; continuing without it", kind)
        return None
