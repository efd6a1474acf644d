"""The methods of `Outbox` that pause and resume work."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from outbox_core.common.limits import Duration, as_duration
from outbox_core.common.user_code import require_callbacks
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.pauses.scopes import PauseKind, Scope, scope_of_bot
from outbox_core.errors import InvalidInputError
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from outbox_core.common.ids import Id
    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.pausing import Resumed


class PauseMethods(Wiring):
    """Pause and resume work. Paused work is kept, uses no worker time, and resumes where it stopped.

    Each change is audited with `by` and `why`, one line each. Pausing returns False if already paused. Resuming reports
    whether a pause was lifted and how many effects became due. Any call may raise TransientError and is safe to retry.
    """

    def pause_tenant(self, tenant: str, *, by: str, why: str) -> bool:
        """Stop processing a tenant's events and starting its calls. Publishing and consumers continue."""
        return self.pause(Scope(PauseKind.TENANT, tenant), by=by, why=why)

    def resume_tenant(self, tenant: str, *, by: str, why: str) -> Resumed:
        """Resume processing a tenant's events and starting its calls, in their original order."""
        return self.resume(Scope(PauseKind.TENANT, tenant), by=by, why=why)

    def pause_subscription(self, tenant: str, sub_id: str, *, by: str, why: str) -> bool:
        """Keep storing a subscription's calls, but do not run them. Raises SubscriptionNotFoundError.

        Disabling the subscription would instead skip new events and drop waiting calls. With the tenant "*", a
        subscription for all tenants is paused in all of them.
        """
        return self.pause(Scope(PauseKind.SUBSCRIPTION, tenant, sub_id), by=by, why=why)

    def resume_subscription(self, tenant: str, sub_id: str, *, by: str, why: str) -> Resumed:
        """Resume a subscription's calls, earliest due first."""
        return self.resume(Scope(PauseKind.SUBSCRIPTION, tenant, sub_id), by=by, why=why)

    def pause_bot(self, bot_id: str, tenant: str | None = None, *, by: str, why: str) -> bool:
        """Pause a bot's effects for one tenant or all tenants, including those of subscriptions created later."""
        return self.pause(scope_of_bot(bot_id, tenant), by=by, why=why)

    def resume_bot(self, bot_id: str, tenant: str | None = None, *, by: str, why: str) -> Resumed:
        """Lift a bot's pause for one tenant, or its global pause. The two are independent."""
        return self.resume(scope_of_bot(bot_id, tenant), by=by, why=why)

    def pause_consumer(self, tenant: str, consumer_id: str, *, by: str, why: str) -> bool:
        """Pause a consumer at its cursor. Raises ConsumerNotFoundError or ConsumerRetiredError."""
        return self.pause(Scope(PauseKind.CONSUMER, tenant, consumer_id), by=by, why=why)

    def resume_consumer(self, tenant: str, consumer_id: str, *, by: str, why: str) -> Resumed:
        """Resume a consumer after its last acknowledged event."""
        return self.resume(Scope(PauseKind.CONSUMER, tenant, consumer_id), by=by, why=why)

    def paused(self) -> Sequence[Pause]:
        """Return all active pauses."""
        store = self._process.store
        postgres = self._observed_postgres
        pauses = store.pauses.all() if store else ()
        if postgres:
            pauses = [*(one for one in pauses if one.scope.kind is not PauseKind.CONSUMER), *postgres.pauses()]
        return sorted(pauses, key=lambda pause: pause.scope.key)

    def pause_tasks(
        self,
        name: str | None = None,
        *,
        queue: str | None = None,
        tenant: Id | None = None,
        duration: Duration | None = None,
        by: str,
        why: str,
    ) -> bool:
        """Pause the tasks with a name, a pattern such as "shop.*" or a queue, in one tenant or all, or a whole tenant.

        The name is not checked, so that a task can be paused before it is deployed.
        """
        from outbox_core.operations.tasks.pausing import task_scope

        return self.pause(task_scope(name, queue, tenant), by=by, why=why, duration=duration)

    def resume_tasks(
        self, name: str | None = None, *, queue: str | None = None, tenant: Id | None = None, by: str, why: str
    ) -> Resumed:
        """Lift the pause that `pause_tasks` made with the same name, queue and tenant."""
        from outbox_core.operations.tasks.pausing import task_scope

        return self.resume(task_scope(name, queue, tenant), by=by, why=why)

    def pause(self, scope: Scope, *, by: str, why: str, duration: Duration | None = None) -> bool:
        """Pause a scope, for a `duration` or until it is resumed. That replaces the end of an active pause.

        Returns False if nothing changed.
        """
        from outbox_core.subscriptions.pausing import pause_work

        forbid_in_observer("pause")
        request = operator_request(by, why, self.runtime.entropy.token())
        length = None if duration is None else as_duration(duration, "duration")
        if length is not None and (not length or scope.kind is PauseKind.CONSUMER):
            raise InvalidInputError("duration: must be above zero, and does not apply to a consumer")
        return pause_work(self._database_of(scope), self.runtime, scope, request, length)

    def resume(self, scope: Scope, *, by: str, why: str, tell: Callable[[int], object] | None = None) -> Resumed:
        """Resume a scope. `tell` receives the number of effects resumed so far."""
        from outbox_core.subscriptions.pausing import resume_work

        forbid_in_observer("resume")
        require_callbacks(tell=tell)
        request = operator_request(by, why, self.runtime.entropy.token())
        return resume_work(self._database_of(scope), self.runtime, scope, request, tell=tell)

    def _database_of(self, scope: Scope) -> Store:
        """Pausing a consumer uses only the part of a store that PostgreSQL has too."""
        return cast("Store", self.lifecycle) if scope.kind is PauseKind.CONSUMER else self.store


def longer_pause(outbox: PauseMethods, scope: Scope, duration: timedelta | None) -> str:
    """Describe the active pause that a new one with this duration would shorten, or return ""."""
    from outbox_core.operations.explain.history import moment

    active = next((one for one in outbox.paused() if one.scope == scope), None) if duration else None
    if not (duration and active) or (active.until and active.until - outbox.store.maintenance.now() <= duration):
        return ""
    end = f"until {moment(active.until)}" if active.until else "without an end"
    return f"it is already paused {end}, by {active.by}: {active.why}"
