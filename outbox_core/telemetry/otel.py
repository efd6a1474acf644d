"""OpenTelemetry spans (the `otel` extra), from the application's provider or one that OTEL_* variables configure."""

from __future__ import annotations

import atexit
import logging
import os
import queue
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from typing import TYPE_CHECKING, Any, TypeVar

from opentelemetry import context as contexts
from opentelemetry import trace
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from outbox_core.common.background import OutboxThread
from outbox_core.common.ids import is_built_in
from outbox_core.common.process import PerProcess
from outbox_core.common.redaction import redact
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.causes import only_cause
from outbox_core.engine.model.outcomes import Failed, bounded
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.telemetry.context import TRACE_PARENT, TRACE_STATE, LogThrottle, OpenSpan, Spans
from outbox_core.engine.telemetry.traces import failure_of, outcome_attributes, starts_own_trace
from outbox_core.errors import ConfigurationError, RetryLater

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from opentelemetry.context import Context
    from opentelemetry.sdk.trace import TracerProvider as SdkProvider
    from opentelemetry.sdk.trace.export import SpanExporter
    from opentelemetry.trace import SpanContext, TracerProvider

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.telemetry.context import Traced, TracedJob
    from outbox_core.engine.workflows.steps import Signal, StoredStep

_T = TypeVar("_T")

NAME = "outbox_core"
"""The instrumentation scope."""

MAX_LINKS = 128
"""OpenTelemetry's default limit on links per span. A batch has up to EVENT_BATCH events."""

MAX_CARRIER_CHARS = 512
"""A longer `traceparent` or `tracestate` is ignored."""

_SYSTEM = "effect_outbox"
_QUEUE = "messaging.destination.name"
_TASK = "outbox.task"
_SIGNAL = "outbox.signal"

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

    A span whose work has failed records the exception's type and stored message, without a traceback. An unreachable
    collector loses spans, and delays the process's exit by at most FLUSH_S.
    """

    is_on = True

    def __init__(self, provider: Callable[[], TracerProvider] = trace.get_tracer_provider) -> None:
        self._provider = provider
        self._runs: dict[TracedJob, _Run] = {}

    def carrier(self) -> Mapping[str, str]:
        """Return the carrier of the current span."""
        return _carrier_of(None)

    @contextmanager
    def append(self, tenant_id: str, events: Sequence[Traced]) -> Iterator[Mapping[str, str]]:
        """Open a producer span, linked to the events that have their own trace context."""
        with self._batch_span("send", "append", SpanKind.PRODUCER, tenant_id, events) as span:
            yield _carrier_of(span)

    @contextmanager
    def enqueue(self, calls: Sequence[NewTask]) -> Iterator[Sequence[NewTask]]:
        """Open a producer span. A call that was buffered under another span stays the child of that one."""
        attributes = _attributes("send", "enqueue", calls[0].tenant_id, len(calls), calls[0].task_id)
        shown = [call for call in calls if not is_built_in(call.bot_id)] or calls
        queues = {StoredQueue.parse(call.queue).name or call.default_queue for call in shown}
        for name, values in ((_QUEUE, queues), (_TASK, {call.bot_id for call in shown})):
            if len(values) == 1 and all(values):
                attributes[name] = values.pop()
        own = {None, self.carrier().get(TRACE_PARENT)}
        links = _links(call.trace for call in calls if call.trace.get(TRACE_PARENT) not in own)
        with self._span("outbox enqueue", SpanKind.PRODUCER, attributes, links=links) as span:
            carrier = _carrier_of(span)
            yield [
                replace(call, trace={**call.trace, **carrier}) if call.trace.get(TRACE_PARENT) in own else call
                for call in calls
            ]

    @contextmanager
    def signal(self, tenant_id: str, signal: Signal) -> Iterator[Signal]:
        """Open a producer span, to which the run that takes the signal links."""
        attributes = {**_attributes("send", "signal", tenant_id, 1, signal.signal_id), _SIGNAL: redact(signal.name)}
        with self._span("outbox signal", SpanKind.PRODUCER, attributes, links=()) as span:
            yield replace(signal, sender=_carrier_of(span).get(TRACE_PARENT, ""))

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
            carrier = _carrier_of(span)
            yield {**carrier, **only_cause(event.trace)}

    @contextmanager
    def job(self, job: TracedJob, default_queue: str) -> Iterator[None]:
        """End the spans that `run` starts in the block. A run that is stopped from outside has no outcome."""
        members = [member for member in job.members if member not in self._runs]  # A timeout can interrupt a run.
        self._runs |= {member: _Run(member.effect.queue.name or default_queue) for member in members}
        try:
            yield
        finally:
            for member in members:
                if span := self._runs.pop(member).span:
                    outcome = member.result.outcome
                    span.end(failure_of(member.effect, outcome), outcome_attributes(outcome, member.result.hidden))

    @contextmanager
    def run(self, job: TracedJob, name: str) -> Iterator[None]:
        """Activate a consumer span. The current span, such as a Celery task's, is a link rather than the parent."""
        run = self._runs.get(job)
        if run is None:  # The code is only being checked.
            yield
            return
        run.span = run.span or self._start_run(job, name, run.queue)
        run.span.link(_current_link())
        with run.span.current():
            yield

    def _start_run(self, job: TracedJob, name: str, queue: str) -> _OtelSpan:
        """Start the span of a run. That of a batch's first job covers the function, so it links to the other jobs."""
        effect = job.effect
        attributes = {
            **_attributes("process", "run", effect.tenant_id, 1, effect.event_id),
            "outbox.effect_id": effect.effect_id,
            "outbox.bot": name,
            "outbox.attempt": effect.attempts + 1,
        }
        if queue:
            attributes[_QUEUE] = queue
        if effect.call is not None:
            attributes |= {_TASK: name, "outbox.retries": effect.call.retries}
        if len(job.members) > 1:
            attributes["messaging.batch.message_count"] = len(job.members)
        is_root = starts_own_trace(effect)
        links = _links(member.effect.trace for member in (job.members if is_root else job.members[1:]))
        parent = None if is_root else _context_of(effect.trace)
        return self._start(f"outbox run {name}", SpanKind.CONSUMER, attributes, parent, links)

    def step(
        self, job: TracedJob, name: str, step: StoredStep, signal: Signal | None = None, *, is_root: bool = False
    ) -> OpenSpan:
        """Start an internal span. Its parent is the current span, or the run's in a thread that has none."""
        run = self._runs.get(job)
        if run is None or run.span is None:
            return OpenSpan()
        attributes: dict[str, str | int | float] = {
            "outbox.step": redact(step.label),
            "outbox.step.kind": step.kind.value,
            "outbox.tenant": job.effect.tenant_id,
            "messaging.message.id": job.effect.task_id,
            _TASK: job.effect.name,
        }
        links = []
        if signal is not None:
            waited_s = (step.at - (step.began or step.at)).total_seconds()
            attributes |= {_SIGNAL: redact(signal.name), "outbox.step.waited_s": waited_s}
            links = _links([{TRACE_PARENT: signal.sender}])
            run.span.link(links)
        parent = None
        if is_root:
            links += _links([_carrier_of(run.span.span)])
        elif run.turn or _span_context(None) is None:
            parent = trace.set_span_in_context((run.turn or run.span).span)
        else:
            parent = contexts.get_current()
        span = self._start(name, SpanKind.INTERNAL, attributes, parent, links)
        if is_root:
            run.turn = span
        return span

    def _batch_span(
        self, operation: str, name: str, kind: SpanKind, tenant_id: str, events: Sequence[Traced]
    ) -> AbstractContextManager[Span]:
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
    ) -> Iterator[Span]:
        """Activate a span, by default a child of the current one, and record the block's exception on it."""
        span = self._start(name, kind, attributes, parent or contexts.get_current(), links)
        failure = None
        try:
            with span.current():
                yield span.span
        except BaseException as error:
            if not isinstance(error, RetryLater):
                failure = Failed(_suppress_errors(partial(str, error)) or "", error_class=type(error).__name__)
            raise
        finally:
            span.end(failure)

    def _start(
        self,
        name: str,
        kind: SpanKind,
        attributes: Mapping[str, str | int | float],
        parent: Context | None,
        links: Sequence[Link],
    ) -> _OtelSpan:
        """Start a span, in a new trace if it has no `parent`. If that fails, the result passes on its parent."""
        context = parent or contexts.Context()

        def start() -> Span | None:
            span = self._provider().get_tracer(NAME).start_span(name, context, kind, attributes, links)
            # Without a provider, older versions of the API drop the parent.
            return span if span.get_span_context().is_valid else None

        span = _suppress_errors(start)
        return _OtelSpan(span or trace.NonRecordingSpan(trace.get_current_span(context).get_span_context()))


class _OtelSpan(OpenSpan):
    """A span whose methods never raise."""

    def __init__(self, span: Span) -> None:
        self.span = span
        self._linked = {span.get_span_context().span_id}

    @contextmanager
    def current(self) -> Iterator[None]:
        token = contexts.attach(trace.set_span_in_context(self.span))
        try:
            yield
        finally:
            contexts.detach(token)

    def link(self, links: Sequence[Link]) -> None:
        """Add the links that it lacks, except to itself."""
        for link in links:
            if link.context.span_id not in self._linked and len(self._linked) <= MAX_LINKS:
                self._linked.add(link.context.span_id)
                _suppress_errors(partial(self.span.add_link, link.context))

    def end(self, failure: Failed | None, attributes: Mapping[str, str] | None = None) -> None:
        _suppress_errors(partial(self._describe, failure, attributes or {}))
        _suppress_errors(self.span.end)

    def _describe(self, failure: Failed | None, attributes: Mapping[str, str]) -> None:
        self.span.set_attributes(attributes)
        if failure is not None:
            kind = failure.error_class
            message = failure.error.removeprefix(f"{kind}: ")
            self.span.set_status(Status(StatusCode.ERROR, kind))
            self.span.set_attribute("error.type", kind)
            self.span.add_event("exception", {"exception.type": kind, "exception.message": bounded(message)})


@dataclass
class _Run:
    """What is traced of one job."""

    queue: str
    span: _OtelSpan | None = None
    """Its span, once its code has begun."""
    turn: _OtelSpan | None = None
    """The parent of its steps, if they have left the trace of `span`."""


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
    parent = carrier.get(TRACE_PARENT)
    state = carrier.get(TRACE_STATE)
    if not isinstance(parent, str) or len(parent) > MAX_CARRIER_CHARS:
        return None
    headers = {TRACE_PARENT: parent}
    if isinstance(state, str) and len(state) <= MAX_CARRIER_CHARS:
        headers[TRACE_STATE] = state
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
    if len(carrier.get(TRACE_STATE, "")) > MAX_CARRIER_CHARS:
        del carrier[TRACE_STATE]
    return carrier


def _links(carriers: Iterable[Mapping[str, str]]) -> list[Link]:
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
