"""OpenTelemetry spans (the `otel` extra), from the application's provider or one that OTEL_* variables configure."""

from __future__ import annotations

import atexit
import logging
import os
import queue
import threading
import time
from contextlib import contextmanager
from functools import partial
from importlib import metadata
from typing import TYPE_CHECKING, Any, TypeVar

from opentelemetry import context as contexts
from opentelemetry import trace
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from outbox_core.common.background import OutboxThread
from outbox_core.common.process import PerProcess
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.causes import only_cause
from outbox_core.engine.model.outcomes import bounded
from outbox_core.engine.telemetry.context import LogThrottle, Spans
from outbox_core.errors import ConfigurationError, RetryLater

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager
    from contextvars import Token

    from opentelemetry.context import Context
    from opentelemetry.sdk.trace import TracerProvider as SdkProvider
    from opentelemetry.sdk.trace.export import SpanExporter
    from opentelemetry.trace import SpanContext, TracerProvider

    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.telemetry.context import Traced

_T = TypeVar("_T")

NAME = "outbox_core"
"""The instrumentation scope."""

MAX_LINKS = 128
"""OpenTelemetry's default limit on links per span. A batch has up to EVENT_BATCH events."""

MAX_CARRIER_CHARS = 512
"""A longer `traceparent` or `tracestate` is ignored."""

_PARENT = "traceparent"
_STATE = "tracestate"
_SYSTEM = "effect_outbox"

_propagator = TraceContextTextMapPropagator()
_log = logging.getLogger("outbox.traces")
_warning_throttle = LogThrottle()

FLUSH_S = 2.0
"""Maximum wait for span export at exit. An exporter's own timeout may be too long for shutdown."""

_EXPORTERS = "opentelemetry_traces_exporter"
_OURS = "_made_by_outbox"


class OtelSpans(Spans):
    """Creates spans, by default with the application's provider, even if that is set later.

    Exceptions from the provider, processors and exporters are suppressed, and work continues without the span.

    Besides the `messaging.*` attributes and `outbox.tenant`, a run has `outbox.effect_id`, `outbox.bot` and
    `outbox.attempt`. A failed run records its exception's type and stored message, without a traceback. RetryLater is
    not an error. An unreachable collector loses spans, and delays the process's exit by at most FLUSH_S.
    """

    def __init__(self, provider: Callable[[], TracerProvider] = trace.get_tracer_provider) -> None:
        self._provider = provider

    @contextmanager
    def append(self, tenant_id: str, events: Sequence[Traced]) -> Iterator[Mapping[str, str]]:
        """Open a producer span, linked to the events that have their own trace context."""
        with self._batch_span("send", "append", SpanKind.PRODUCER, tenant_id, events) as span:
            yield _carrier_of(span)

    @contextmanager
    def enqueue(self, tenant_id: str, task_id: str) -> Iterator[Mapping[str, str]]:
        """Open a producer span for a task call."""
        attributes = _attributes("send", "enqueue", tenant_id, 1, task_id)
        with self._span("outbox enqueue", SpanKind.PRODUCER, attributes, links=()) as span:
            yield _carrier_of(span)

    @contextmanager
    def drain(self, tenant_id: str, events: Sequence[Traced]) -> Iterator[None]:
        """Open a consumer span, linked to each event's context."""
        with self._batch_span("receive", "drain", SpanKind.CONSUMER, tenant_id, events):
            yield

    @contextmanager
    def drained(self, tenant_id: str, event: Traced) -> Iterator[Mapping[str, str]]:
        """Open a span in the event's trace, linked to the batch's span."""
        parent = _context_of(event.trace)
        if parent is None:
            yield event.trace
            return
        attributes = _attributes("receive", "match", tenant_id, 1, event.event_id)
        links = _current_link()
        with self._span("outbox match", SpanKind.INTERNAL, attributes, parent=parent, links=links) as span:
            # Fall back to the event's context if no span was created.
            carrier = _carrier_of(span) or event.trace
            yield {**carrier, **only_cause(event.trace)}

    @contextmanager
    def run(self, effect: Effect, bot_id: str) -> Iterator[None]:
        """Open a consumer span. The current span, such as a Celery task's, becomes a link rather than the parent."""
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

    def _batch_span(
        self, operation: str, name: str, kind: SpanKind, tenant_id: str, events: Sequence[Traced]
    ) -> AbstractContextManager[Span | None]:
        attributes = _attributes(operation, name, tenant_id, len(events), events[0].event_id if events else "")
        return self._span(f"outbox {name}", kind, attributes, links=_links(event.trace for event in events))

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

        def start() -> tuple[Span, Token[Context]]:
            span = self._provider().get_tracer(NAME).start_span(name, parent, kind, attributes, links)
            if not span.get_span_context().is_valid:  # Without a provider, older versions of the API drop the parent.
                span = trace.NonRecordingSpan(trace.get_current_span(parent).get_span_context())
            return span, contexts.attach(trace.set_span_in_context(span))

        started = _suppress_errors(start)
        if started is None:
            yield None
            return
        span, token = started
        try:
            yield span
        except BaseException as error:
            # RetryLater is not a failure.
            if not isinstance(error, RetryLater):
                _suppress_errors(partial(_record_error, span, error))
            raise
        finally:
            contexts.detach(token)
            _suppress_errors(lambda: span.end())  # noqa: PLW0108 - even the attribute lookup may raise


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
    parent = carrier.get(_PARENT)
    state = carrier.get(_STATE)
    if not isinstance(parent, str) or len(parent) > MAX_CARRIER_CHARS:
        return None
    headers = {_PARENT: parent}
    if isinstance(state, str) and len(state) <= MAX_CARRIER_CHARS:
        headers[_STATE] = state
    context = _suppress_errors(lambda: _propagator.extract(headers, contexts.Context()))
    return context if context and _span_context(context) is not None else None


def _span_context(context: Context | None) -> SpanContext | None:
    """Return the span context of `context` (by default the current one), or None if it is invalid."""
    found = trace.get_current_span(context).get_span_context()
    return found if found.is_valid else None


def _carrier_of(span: Span | None) -> dict[str, str]:
    """Return the carrier of `span`, or of the current span. Empty if there is neither."""
    carrier: dict[str, str] = {}
    context = None if span is None else trace.set_span_in_context(span)
    _suppress_errors(lambda: _propagator.inject(carrier, context))
    if len(carrier.get(_STATE, "")) > MAX_CARRIER_CHARS:
        del carrier[_STATE]
    return carrier


def _links(carriers: Iterator[Mapping[str, str]]) -> list[Link]:
    """Return one link per distinct context, up to MAX_LINKS."""
    found: dict[tuple[int, int], Link] = {}
    for carrier in carriers:
        context = _context_of(carrier)
        span_context = _span_context(context) if context else None
        if span_context is not None:
            found.setdefault((span_context.trace_id, span_context.span_id), Link(span_context))
        if len(found) >= MAX_LINKS:
            break
    return list(found.values())


def _current_link() -> list[Link]:
    current = _span_context(None)
    return [] if current is None else [Link(current)]


def _suppress_errors(call: Callable[[], _T]) -> _T | None:
    """Call third-party tracing code. If it raises, return None and warn at most hourly per exception type."""
    try:
        return call()
    except catchable() as error:  # Tracers and exporters are third-party code.
        kind = type(error).__name__
        if _warning_throttle.is_time(kind, time.monotonic()):
            _log.warning("could not record a span: %s; continuing without it", kind)
        return None


def environment_spans() -> OtelSpans:
    """Trace with the application's provider, falling back to one configured by OTEL_* variables.

    OTEL_TRACES_EXPORTER is `otlp` (the default, over HTTP), `console`, `none` or an installed exporter. Raises
    ConfigurationError for any other. Another invalid OTEL_* value is logged once, and disables tracing.
    """
    _exporters()
    return OtelSpans(_provider)


def flush_spans() -> None:
    """Export the spans buffered in the outbox's own provider, if this process has one, waiting at most FLUSH_S."""
    _, flusher = _own.peek() or (None, None)
    if flusher is not None:
        flusher.flush()


def _provider() -> TracerProvider:
    """Return the application's provider if it has set one, else this process's own."""
    current = trace.get_tracer_provider()
    if not isinstance(current, trace.ProxyTracerProvider) and not hasattr(current, _OURS):
        return current
    return _own.get()[0]


def _create_provider() -> tuple[TracerProvider, _Flusher | None]:
    """Create the provider from the environment, or a no-op provider if that fails, since retrying cannot help."""
    try:
        provider = _provider_from_environment()
        return provider, _Flusher(partial(_flush, provider))
    except catchable() as error:  # Exporters may raise anything on invalid settings.
        detail = bounded(f"{type(error).__name__}: {error}")
        _log.warning("tracing is disabled in this process; check the OTEL_* variables and the exporter: %s", detail)
        return trace.NoOpTracerProvider(), None


class _Flusher:
    """A flush thread, started in advance because threads cannot be started during interpreter shutdown."""

    def __init__(self, flush: Callable[[], object]) -> None:
        self._flush = flush
        # Looked up now, because the unpatched class would block every greenlet.
        self._requests: queue.SimpleQueue[threading.Event] = queue.SimpleQueue()
        OutboxThread(target=self._serve, name="outbox-traces", daemon=True).start()

    def flush(self) -> None:
        """Request a flush and wait at most FLUSH_S."""
        done = threading.Event()
        self._requests.put(done)
        done.wait(FLUSH_S)

    def _serve(self) -> None:
        while True:
            done = self._requests.get()
            _suppress_errors(self._flush)
            done.set()


def _flush(own: SdkProvider) -> None:
    """Also flush the provider inherited across a fork, which libraries' tracers still use."""
    own.force_flush()
    current: Any = trace.get_tracer_provider()
    if current is not own and hasattr(current, _OURS):
        current.force_flush()


_own = PerProcess(_create_provider)
"""This process's own provider, created on first use: its threads and sockets do not survive a fork."""

atexit.register(flush_spans)


def _provider_from_environment() -> SdkProvider:
    """Create the provider and install it globally, so that spans from bots and libraries are exported too."""
    from opentelemetry.sdk.resources import SERVICE_NAME, Resource  # noqa: PLC0415 - an application may lack the SDK
    from opentelemetry.sdk.trace import TracerProvider as SdkProvider  # noqa: PLC0415 - as above
    from opentelemetry.sdk.trace.export import BatchSpanProcessor  # noqa: PLC0415 - as above

    named = "OTEL_SERVICE_NAME" in os.environ or SERVICE_NAME in os.environ.get("OTEL_RESOURCE_ATTRIBUTES", "")
    resource = Resource.create({} if named else {SERVICE_NAME: "outbox"})
    provider = SdkProvider(resource=resource, shutdown_on_exit=False)
    for exporter in _exporters():
        provider.add_span_processor(BatchSpanProcessor(exporter()))
    setattr(provider, _OURS, True)
    if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        trace.set_tracer_provider(provider)
    return provider


def _exporters() -> list[Callable[[], SpanExporter]]:
    """Load the entry points named by OTEL_TRACES_EXPORTER, such as otlp (the default) or console."""
    setting = os.environ.get("OTEL_TRACES_EXPORTER") or "otlp"
    names = [part.strip() for part in setting.split(",")]
    return [_exporter(_otlp() if name == "otlp" else name) for name in names if name not in {"", "none"}]


def _otlp() -> str:
    protocol = os.environ.get("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or os.environ.get("OTEL_EXPORTER_OTLP_PROTOCOL")
    return "otlp_proto_grpc" if protocol == "grpc" else "otlp_proto_http"


def _exporter(name: str) -> Callable[[], SpanExporter]:
    points: Any = metadata.entry_points(group=_EXPORTERS, name=name)
    if not points:
        raise ConfigurationError(
            f"OTEL_TRACES_EXPORTER: no exporter {name[:40]!r} is installed; use otlp, console or none"
        )
    try:
        found: Callable[[], SpanExporter] = next(iter(points)).load()
    except ImportError as error:
        raise ConfigurationError(f"OTEL_TRACES_EXPORTER: {name[:40]!r} cannot be loaded: {error}") from error
    return found
