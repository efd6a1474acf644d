"""Connect the ports to their adapters, once in each process."""

from __future__ import annotations

import os
import socket
import threading
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.adapters.listeners import ProcessListeners
from outbox_core.adapters.meters import StoredMeters
from outbox_core.adapters.mongo.client import connect
from outbox_core.adapters.mongo.interrupt import may_interrupt
from outbox_core.adapters.mongo.store import MongoStore
from outbox_core.adapters.system import SignalInterrupt, SystemClock, SystemEntropy, writer_id
from outbox_core.bots import observers, projectors, registry
from outbox_core.domain.callbacks import require_callbacks
from outbox_core.domain.errors import ConfigurationError
from outbox_core.domain.identity import Id, as_id
from outbox_core.domain.redaction import register_secrets
from outbox_core.ports.runtime import RunScope, Runtime, no_scope
from outbox_core.ports.telemetry import NoSpans
from outbox_core.settings import Settings, secrets_of

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.domain.lifecycle_event import LifecycleEvent
    from outbox_core.ports.hints import Hints
    from outbox_core.ports.store import Store, TenantStore
    from outbox_core.ports.telemetry import Spans


@dataclass(frozen=True, slots=True)
class ProcessResources:
    """What belongs to one process: a connection does not survive a fork, nor does a worker's name."""

    store: Store
    runtime: Runtime
    meters: StoredMeters
    disconnect: Callable[[], None]

    def close(self) -> None:
        """Hand on what was counted, and end the connection."""
        self.meters.close()
        self.disconnect()


class Wiring:
    """The settings and per-process resources of an `Outbox`."""

    def __init__(
        self,
        settings: Settings,
        *,
        hints: Hints,
        offers: Hints,
        stopping: Callable[[], bool],
        outlets: ProcessListeners | None = None,
        scope: RunScope = no_scope,
    ) -> None:
        """Wire it; nothing is sent yet. `from_settings` is the usual way."""
        self._settings = settings
        register_secrets(secrets_of(settings))
        self._outlets = outlets or ProcessListeners(settings.limits.audit_bound)
        self._hints = hints
        self._offers = offers
        require_callbacks(stopping=stopping, scope=scope)
        self._stopping = stopping
        self._scope = scope
        self._schema_ready = False
        self._inherited: list[ProcessResources] = []
        self._opened: ProcessResources | None = None
        self._lock = threading.Lock()
        _start_over_in_children(self)

    @property
    def settings(self) -> Settings:
        """What it was made from."""
        return self._settings

    @property
    def store(self) -> Store:
        """The store, for reading rows, rules and counts; its handles are bound to one tenant each."""
        return self._process.store

    @property
    def runtime(self) -> Runtime:
        """What use cases are given in this process."""
        return self._process.runtime

    def tenant(self, tenant: Id) -> TenantStore:
        """Return one tenant's handle; InvalidInputError where that is no id."""
        return self._process.store.tenant(as_id(tenant))

    def close(self) -> None:
        """Close this process's connection; the next call makes another."""
        with self._lock:
            opened, self._opened = self._opened, None
        if opened is not None:
            opened.close()

    def listen(self, listener: Callable[[LifecycleEvent], object]) -> Callable[[], None]:
        """Have a function called with each deletion and restore that this process commits; return what ends that.

        It is called at once, in the thread that made the change, after the commit; what it raises is logged. Changes of
        other processes come through a consumer.
        """
        return self._outlets.listen(listener)

    def flush_meters(self) -> None:
        """Hand on what this process has counted; nothing where it has asked nothing of the store yet."""
        if (opened := self._opened) is not None:
            opened.meters.flush()

    def flush_spans(self) -> None:
        """Send the spans of this process that still wait, where OUTBOX_TRACES is `env`; two seconds at most."""
        if self._settings.traces == "env":
            from outbox_core.adapters import otel_provider  # noqa: PLC0415 - as in _spans

            otel_provider.flush_spans()

    def ensure_schema(self) -> Sequence[str]:
        """Bring the database up to date; return the steps applied now. A repeat does nothing.

        Raises ConfigurationError where the database is not fit for this.
        """
        applied = self.store.maintenance.ensure_schema()
        self._schema_ready = True
        return applied

    def require_schema(self) -> None:
        """Call `ensure_schema` unless it has already succeeded. Nothing may be processed without its indexes."""
        if not self._schema_ready:
            self.ensure_schema()

    @property
    def _process(self) -> ProcessResources:
        opened = self._opened
        if opened is None:
            with self._lock:
                opened = self._opened = self._opened or self._open()
        return opened

    def _open(self) -> ProcessResources:
        settings, clock, entropy = self._settings, SystemClock(), SystemEntropy()
        spans = _spans(settings.traces)
        database = connect(settings.mongo_url.get_secret_value(), settings.mongo_db, settings.limits)
        store = MongoStore(database, settings.limits, clock, entropy)
        meters = StoredMeters(store.figures, clock)
        runtime = Runtime(
            clock=clock,
            entropy=entropy,
            hints=self._hints,
            bots=registry,
            projectors=projectors,
            observers=observers,
            outlets=self._outlets,
            interrupt=SignalInterrupt(may_interrupt),
            limits=settings.limits,
            meters=meters,
            spans=spans,
            worker=f"{socket.gethostname()}:{os.getpid()}:{entropy.token()[:8]}",
            writer=writer_id(),
            stopping=self._stopping,
            scope=self._scope,
        )
        return ProcessResources(store, runtime, meters, database.client.close)

    def _start_over(self) -> None:
        """In a forked child: another thread may have held the lock, and the parent's connection is the parent's."""
        self._lock = threading.Lock()
        if self._opened is not None:
            # Kept, not closed: closing would speak over the parent's sockets.
            self._inherited.append(self._opened)
            self._opened = None


def _spans(traces: str) -> Spans:
    """Return what OUTBOX_TRACES asks for; ConfigurationError where OpenTelemetry is not installed."""
    if traces == "off":
        return NoSpans()
    try:
        from outbox_core.adapters import otel_provider  # noqa: PLC0415 - an extra: whoever wants no spans needs none
    except ModuleNotFoundError as error:
        raise ConfigurationError(
            f"OUTBOX_TRACES is {traces}, and {error.name} is not installed: pip install 'effect-outbox[otel]'"
        ) from None
    return otel_provider.application_spans() if traces == "app" else otel_provider.environment_spans()


def _start_over_in_children(outbox: Wiring) -> None:
    reference = weakref.ref(outbox)

    def start_over() -> None:
        if (alive := reference()) is not None:
            alive._start_over()  # noqa: SLF001 - this module's own class

    os.register_at_fork(after_in_child=start_over)
