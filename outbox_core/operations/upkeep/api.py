"""The methods that do a worker's steps in the calling thread."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.ids import require_id
from outbox_core.engine.run.pruning import Pass
from outbox_core.engine.telemetry.context import bound
from outbox_core.errors import InvalidInputError, OutboxError
from outbox_core.observers.observers import observers
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.engine.limits.claiming.admission import Admission
    from outbox_core.engine.run.slice import SliceReport
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.observers.consumers import PollReport
    from outbox_core.observers.store.protocols import LifecycleDatabase
    from outbox_core.subscriptions.drain import DrainReport
    from outbox_core.subscriptions.runtime import Runtime

_logger = logging.getLogger("outbox.bootstrap")
_T = TypeVar("_T")


class WorkerMethods(Wiring):
    """The worker's part of `Outbox`. An invalid id, as from a damaged document, is logged and ignored."""

    def drain_tick(self) -> None:
        """Announce every tenant with undrained events."""
        from outbox_core.operations.upkeep.ticks import dispatch_drains

        self._effects_tick("the check for new events", dispatch_drains)

    def sweep_tick(self) -> None:
        """Fire schedules, and announce every tenant with due effects."""
        from outbox_core.operations.upkeep.ticks import dispatch_slices

        self._effects_tick("the check for due work", dispatch_slices)

    def repair_undrained(self) -> None:
        """Restore missing undrained flags."""
        from outbox_core.operations.upkeep.ticks import repair_undrained

        self._effects_tick("the periodic repair", repair_undrained)

    def _effects_tick(self, description: str, tick: Callable[[Store, Runtime], object]) -> None:
        if self._process.store is not None:
            with self._task_scope(description):
                tick(self.store, self.runtime)

    def drain_tenant(self, tenant: object) -> DrainReport | None:
        """Drain one tenant for about SLICE_TIME. Returns None if it is paused or an argument is invalid."""
        from outbox_core.events.staged_events import relay_tenant
        from outbox_core.subscriptions.drain import drain_tenant

        def work(store: Tenant, runtime: Runtime) -> DrainReport | None:
            if self._has_relay:
                relay_tenant(store, runtime)
            return drain_tenant(store, runtime)

        return self._for_tenant("a drain", work, tenant)

    def run_slice(self, tenant: object, *, queue: str = "") -> SliceReport | None:
        """Claim, run and settle one tenant's due effects for about SLICE_TIME. Returns None as `drain_tenant` does."""
        from outbox_core.engine.run.slice import run_slice
        from outbox_core.tasks.sending.staged_calls import unblock_and_relay

        def work(store: Tenant, runtime: Runtime) -> SliceReport | None:
            if self._has_relay:
                unblock_and_relay(self.store, runtime, [store.tenant_id])
            runtime.controls.update(self.store.limiters.controls(), self.store.maintenance.estimated_now())
            runtime.controls.note_new_calls()
            return run_slice(store, runtime, queue, self._admission(runtime, queue))

        return self._for_tenant("a slice", work, tenant)

    def _admission(self, runtime: Runtime, queue: str) -> Admission | None:
        from outbox_core.engine.limits.claiming.admission import Admission

        return Admission.of(self.store, runtime, queue)

    def consumers_tick(self) -> None:
        """Dispatch a poll for every consumer that is due and has work."""
        from outbox_core.observers.ticks import dispatch_polls

        with self._task_scope("the check for due consumers", lifecycle=True):
            dispatch_polls(self.lifecycle, self.runtime)

    def prune(self) -> None:
        """Start deleting old lifecycle events, and old events and audit records if configured."""
        from outbox_core.observers.ticks import prune_lifecycle

        with self._task_scope("pruning"):
            for what, database in self._streams.items():
                if not prune_lifecycle(database, self.runtime, what):
                    continue
                if database is not self._process.postgres:
                    self.prune_more("events", "", [])
                self.prune_more(f"{what}.audit", "", [])

    def prune_more(self, what: str, after: str | None, queued: Sequence[str]) -> None:
        """Continue pruning where an earlier call has stopped. The arguments are the fields of a `Pass`."""
        from outbox_core.observers.ticks import prune_audit, prune_streams
        from outbox_core.operations.retention.events import prune_events
        from outbox_core.operations.retention.store.pruning import MongoRetention

        start = Pass(what, after, queued)
        with self._task_scope("pruning"):
            audited = {f"{name}.audit": one for name, one in self._streams.items()}
            if database := self._streams.get(what):
                prune_streams(database, self.runtime, start)
            elif what == "events" and self._process.store and (keep := self._settings.event_retention):
                prune_events(self.store.part(MongoRetention), self.runtime, start, keep)
            elif (keep := self._settings.audit_retention) and (database := audited.get(what)):
                prune_audit(database, self.runtime, start, keep)

    @property
    def _streams(self) -> dict[str, LifecycleDatabase]:
        return {"postgres" if one is self._process.postgres else "lifecycle": one for one in self.databases}

    def wake_consumers(self, tenant: object) -> None:
        """Dispatch a poll for each of the tenant's idle consumers."""
        from outbox_core.observers.ticks import wake_consumers

        if tenant_id := _valid_id(tenant, "tenant"):
            with self._task_scope(f"waking the consumers of tenant {tenant_id}", lifecycle=True):
                wake_consumers(self.lifecycle.tenant(tenant_id), self.runtime)

    def poll_consumer(self, tenant: object, consumer: object) -> PollReport | None:
        """Deliver events to one consumer for about a second, and dispatch another poll if more remain.

        Returns None if an id is invalid or this process has no observer for the consumer.
        """
        from outbox_core.observers.poll import observe_lifecycle

        tenant_id = _valid_id(tenant, "tenant")
        observer = observers.get(_valid_id(consumer, "consumer"))
        if not tenant_id or observer is None:
            return None
        store = self.lifecycle.tenant(tenant_id)
        description = f"a poll of consumer {observer.consumer_id} of tenant {store.tenant_id}"
        log_fields = {"tenant": store.tenant_id, "consumer": observer.consumer_id, "worker": self.runtime.worker}
        with bound(**log_fields), self._task_scope(description, lifecycle=True):
            report = observe_lifecycle(store, self.runtime, observer)
        if report.more:
            self.runtime.hints.poll(store.tenant_id, observer.consumer_id)
        return report

    def _for_tenant(self, description: str, work: Callable[[Tenant, Runtime], _T | None], tenant: object) -> _T | None:
        tenant_id = _valid_id(tenant, "tenant")
        if not tenant_id:
            return None
        store = self.tenant(tenant_id)
        with (
            bound(tenant=store.tenant_id, worker=self.runtime.worker),
            self._task_scope(f"{description} of tenant {store.tenant_id}"),
        ):
            return work(store, self.runtime)

    @contextmanager
    def _task_scope(self, description: str, *, lifecycle: bool = False) -> Iterator[None]:
        """Require the schema, and log an error in one line. A later tick retries."""
        try:
            self.require_schema(lifecycle=lifecycle)
            yield
        except OutboxError as error:
            _logger.warning("%s ended early, and will be repeated: %s", description, error)
            raise


def _valid_id(value: object, what: str) -> str:
    """Return an id, or log why it is invalid and return an empty string."""
    try:
        return require_id(value, what)
    except InvalidInputError as error:
        _logger.warning("a worker's step was refused: %s", error)
        return ""
