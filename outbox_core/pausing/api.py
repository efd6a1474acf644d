"""The public API for pausing and resuming tenants, subscriptions, bots and consumers."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from outbox_core.domain.callbacks import require_callbacks
from outbox_core.domain.dead_letter import operator_request
from outbox_core.domain.observer import forbid_in_observer
from outbox_core.domain.pause import Paused, Scope, scope_of_bot
from outbox_core.pausing.operations import pause_work, resume_work
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.domain.pause import Pause
    from outbox_core.pausing.operations import Resumed
    from outbox_core.ports.store import Store


class Pausing(Wiring):
    """Pause and resume work. Paused work is kept, uses no worker time, and resumes where it stopped (O09).

    Each change is audited with `by` and `why`, one line each. Pausing returns False if already paused. Resuming reports
    whether a pause was lifted and how many effects became due. Any call may raise TransientError and is safe to retry.
    """

    def pause_tenant(self, tenant: str, *, by: str, why: str) -> bool:
        """Stop draining a tenant's events and running its effects. Appends and consumers continue."""
        return self.pause(Scope(Paused.TENANT, tenant), by=by, why=why)

    def resume_tenant(self, tenant: str, *, by: str, why: str) -> Resumed:
        """Resume draining a tenant's events and running its effects, in their original order."""
        return self.resume(Scope(Paused.TENANT, tenant), by=by, why=why)

    def pause_subscription(self, tenant: str, sub_id: str, *, by: str, why: str) -> bool:
        """Keep creating a subscription's effects, but do not run them. Raises SubscriptionNotFoundError.

        Disabling the subscription would instead skip new events and drop queued effects.
        """
        return self.pause(Scope(Paused.SUBSCRIPTION, tenant, sub_id), by=by, why=why)

    def resume_subscription(self, tenant: str, sub_id: str, *, by: str, why: str) -> Resumed:
        """Resume a subscription's effects, earliest due first."""
        return self.resume(Scope(Paused.SUBSCRIPTION, tenant, sub_id), by=by, why=why)

    def pause_bot(self, bot_id: str, tenant: str | None = None, *, by: str, why: str) -> bool:
        """Pause a bot's effects for one tenant or all tenants, including those of subscriptions created later."""
        return self.pause(scope_of_bot(bot_id, tenant), by=by, why=why)

    def resume_bot(self, bot_id: str, tenant: str | None = None, *, by: str, why: str) -> Resumed:
        """Lift a bot's pause for one tenant, or its global pause. The two are independent."""
        return self.resume(scope_of_bot(bot_id, tenant), by=by, why=why)

    def pause_consumer(self, tenant: str, consumer_id: str, *, by: str, why: str) -> bool:
        """Pause a consumer at its cursor. Raises ConsumerNotFoundError or ConsumerRetiredError."""
        return self.pause(Scope(Paused.CONSUMER, tenant, consumer_id), by=by, why=why)

    def resume_consumer(self, tenant: str, consumer_id: str, *, by: str, why: str) -> Resumed:
        """Resume a consumer after its last acknowledged event."""
        return self.resume(Scope(Paused.CONSUMER, tenant, consumer_id), by=by, why=why)

    def paused(self) -> Sequence[Pause]:
        """Return all active pauses."""
        store, postgres = self._process.store, self._process.postgres
        pauses = store.pauses.all() if store else ()
        if postgres:
            pauses = [*(one for one in pauses if one.scope.kind is not Paused.CONSUMER), *postgres.pauses()]
        return sorted(pauses, key=lambda pause: pause.scope.key)

    def pause(self, scope: Scope, *, by: str, why: str) -> bool:
        """Pause a scope; see `pausing.operations`."""
        forbid_in_observer("pause")
        request = operator_request(by, why, self.runtime.entropy.token())
        return pause_work(self._database_of(scope), self.runtime, scope, request)

    def resume(self, scope: Scope, *, by: str, why: str, tell: Callable[[int], object] | None = None) -> Resumed:
        """Resume a scope; see `pausing.operations`."""
        forbid_in_observer("resume")
        require_callbacks(tell=tell)
        request = operator_request(by, why, self.runtime.entropy.token())
        return resume_work(self._database_of(scope), self.runtime, scope, request, tell=tell)

    def _database_of(self, scope: Scope) -> Store:
        """Pausing a consumer uses only the part of a store that PostgreSQL has too."""
        return cast("Store", self.lifecycle) if scope.kind is Paused.CONSUMER else self.store
