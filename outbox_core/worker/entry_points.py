"""The methods that the Celery tasks call."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from outbox_core.bots import observers
from outbox_core.domain.errors import InvalidInputError, OutboxError
from outbox_core.domain.identity import require_id
from outbox_core.drain.tenant import drain_tenant
from outbox_core.execution.slice import run_slice
from outbox_core.lifecycle.poll import observe_lifecycle
from outbox_core.lifecycle.ticks import dispatch_polls, prune_lifecycle, wake_consumers
from outbox_core.ports.log_context import bound
from outbox_core.wiring import Wiring
from outbox_core.worker.ticks import dispatch_drains, dispatch_slices, repair_undrained
from outbox_core.worker.turn import run_turn

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.domain.consumer import PollReport
    from outbox_core.drain.tenant import DrainReport
    from outbox_core.execution.slice import SliceReport
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore
    from outbox_core.worker.turn import TurnReport

_logger = logging.getLogger("outbox.bootstrap")
_T = TypeVar("_T")


class WorkerEntryPoints(Wiring):
    """The worker's part of `Outbox`. Arguments come from broker messages; invalid ones are logged and ignored."""

    def drain_tick(self) -> None:
        """Offer a drain of every tenant that has undrained events."""
        with self._working("the drain tick"):
            dispatch_drains(self.store, self._offering)

    def sweep_tick(self) -> None:
        """Offer slices to every tenant that has due rows."""
        with self._working("the sweep tick"):
            dispatch_slices(self.store, self._offering)

    def repair_undrained(self) -> None:
        """Set undrained flags right that are wrong (E16)."""
        with self._working("the repair of undrained flags"):
            repair_undrained(self.store, self._offering)

    def drain_tenant(self, tenant: object, token: object = None) -> DrainReport | None:
        """Drain one tenant for about a second; None where the message lied, or its slot is not held."""
        return self._worked("drain_tenant", "a drain", drain_tenant, tenant, token)

    def run_turn(self, tenant: object, token: object = None) -> TurnReport | None:
        """Drain one tenant until there are new rows, and run them; None as with `drain_tenant`."""
        return self._worked("run_turn", "a turn", run_turn, tenant, token)

    def run_slice(self, tenant: object, token: object = None) -> SliceReport | None:
        """Claim, run and settle one tenant's due rows for about a second; None where the message lied."""
        return self._worked("run_slice", "a slice", run_slice, tenant, token)

    def consumers_tick(self) -> None:
        """Offer a poll to every consumer that is due and has something to do."""
        with self._working("the consumers' tick"):
            dispatch_polls(self.store, self._offering)

    def prune(self) -> None:
        """Remove what every consumer has acknowledged and is old enough (L13)."""
        with self._working("the pruning of lifecycle streams"):
            prune_lifecycle(self.store, self._offering)

    def wake_consumers(self, tenant: object) -> None:
        """Offer a poll to the tenant's consumers that wait in idleness."""
        message = self._checked("wake_consumers", tenant, None)
        if message is not None:
            with self._working(f"waking the consumers of tenant {message[0].tenant_id}"):
                wake_consumers(message[0], self._offering)

    def poll_consumer(self, tenant: object, consumer: object) -> PollReport | None:
        """Let one consumer observe for about a second, and offer it another poll where more is left.

        None where the message lied, or this process has no observer for it.
        """
        message = self._checked("poll_consumer", tenant, consumer)
        known = observers.get(message[1]) if message and message[1] else None
        if message is None or known is None:
            return None
        store = message[0]
        what = f"a poll of consumer {known.consumer_id} of tenant {store.tenant_id}"
        names = {"tenant": store.tenant_id, "consumer": known.consumer_id, "worker": self.runtime.worker}
        with bound(**names), self._working(what):
            report = observe_lifecycle(store, self.runtime, known)
        if report.more:
            self._offers.poll(store.tenant_id, known.consumer_id)
        return report

    def _worked(
        self,
        task: str,
        said: str,
        work: Callable[[TenantStore, Runtime, str | None], _T | None],
        tenant: object,
        token: object,
    ) -> _T | None:
        message = self._checked(task, tenant, token)
        if message is None:
            return None
        store, slot = message
        with (
            bound(tenant=store.tenant_id, worker=self.runtime.worker),
            self._working(f"{said} of tenant {store.tenant_id}"),
        ):
            return work(store, self.runtime, slot)

    @contextmanager
    def _working(self, what: str) -> Iterator[None]:
        """Require the schema, and log an error in one line before it reaches Celery. A later tick retries."""
        try:
            self.require_schema()
            yield
        except OutboxError as error:
            _logger.warning("%s ended early, a later tick goes on: %s", what, error)
            raise

    def _checked(self, task: str, tenant: object, token: object) -> tuple[TenantStore, str | None] | None:
        try:
            return self.tenant(require_id(tenant, "tenant")), None if token is None else require_id(token, "token")
        except InvalidInputError as error:
            _logger.warning("a message for %s was refused: %s", task, error)
            return None

    @property
    def _offering(self) -> Runtime:
        return replace(self.runtime, hints=self._offers)
