"""Select the tracer provider: the application's, or one configured by OTEL_* variables."""

from __future__ import annotations

import atexit
import logging
import os
import threading
from functools import partial
from importlib import metadata
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any

from opentelemetry import trace

from outbox_core.effects.outcomes import bounded
from outbox_core.errors import ConfigurationError
from outbox_core.telemetry.otel import OtelSpans, suppress_errors

if TYPE_CHECKING:
    from collections.abc import Callable

    from opentelemetry.sdk.trace import TracerProvider as SdkProvider
    from opentelemetry.sdk.trace.export import SpanExporter
    from opentelemetry.trace import TracerProvider

FLUSH_S = 2.0
"""Maximum wait for span export at exit. An exporter's own timeout may be too long for shutdown."""

_EXPORTERS = "opentelemetry_traces_exporter"
_OURS = "_made_by_outbox"
_log = logging.getLogger("outbox.traces")


def application_spans() -> OtelSpans:
    """Trace with the application's provider, even if it is set later. Without one, nothing is recorded."""
    return OtelSpans()


def environment_spans() -> OtelSpans:
    """Trace with the application's provider, falling back to one configured by OTEL_* variables.

    Raises ConfigurationError if they name an exporter that is not installed.
    """
    _exporters()
    return OtelSpans(_own.get)


def flush_spans() -> None:
    """Export the spans buffered in the outbox's own provider, waiting at most FLUSH_S."""
    _own.flush()


class _OwnProvider:
    """This process's own provider, created on first use: its threads and sockets do not survive a fork."""

    def __init__(self) -> None:
        self.start_over()

    def start_over(self) -> None:
        """Reset after a fork, including the lock, which another thread may have held."""
        self._lock = threading.Lock()
        self._provider: TracerProvider | None = None
        self._flusher: _Flusher | None = None

    def get(self) -> TracerProvider:
        """Return the application's provider if it has set one, else this process's own."""
        current = trace.get_tracer_provider()
        if not isinstance(current, trace.ProxyTracerProvider) and not hasattr(current, _OURS):
            return current
        if self._provider is None:
            with self._lock:
                if self._provider is None:
                    self._provider = self._create()
        return self._provider

    def _create(self) -> TracerProvider:
        """Create the provider from the environment, or a no-op provider if that fails, since retrying cannot help."""
        try:
            provider = _provider_from_environment()
            self._flusher = _Flusher(partial(_flush, provider))
        except Exception as error:  # noqa: BLE001 - exporters may raise anything on invalid settings
            detail = bounded(f"{type(error).__name__}: {error}")
            _log.warning("tracing is disabled in this process; check the OTEL_* variables and the exporter: %s", detail)
            return trace.NoOpTracerProvider()
        return provider

    def flush(self) -> None:
        """See `flush_spans`."""
        if self._flusher is not None:
            self._flusher.flush()


class _Flusher:
    """A flush thread, started in advance because threads cannot be started during interpreter shutdown."""

    def __init__(self, flush: Callable[[], object]) -> None:
        self._flush = flush
        self._requests: SimpleQueue[threading.Event] = SimpleQueue()
        threading.Thread(target=self._serve, name="outbox-traces", daemon=True).start()

    def flush(self) -> None:
        """Request a flush and wait at most FLUSH_S."""
        done = threading.Event()
        self._requests.put(done)
        done.wait(FLUSH_S)

    def _serve(self) -> None:
        while True:
            done = self._requests.get()
            suppress_errors(self._flush)
            done.set()


def _flush(own: SdkProvider) -> None:
    """Also flush the provider inherited across a fork, which libraries' tracers still use."""
    own.force_flush()
    current: Any = trace.get_tracer_provider()
    if current is not own and hasattr(current, _OURS):
        current.force_flush()


_own = _OwnProvider()
os.register_at_fork(after_in_child=_own.start_over)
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
    names = [name for part in setting.split(",") if (name := part.strip()) and name != "none"]
    return [_exporter(_otlp() if name == "otlp" else name) for name in names]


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
