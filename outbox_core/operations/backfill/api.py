"""`Outbox.backfill`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.common.user_code import require_callbacks
from outbox_core.errors import InvalidInputError
from outbox_core.operations.api import OperatorMethods

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime, timedelta

    from outbox_core.operations.backfill.report import BackfillReport


class BackfillMethods(OperatorMethods):
    """See docs/events/operate.md."""

    def backfill(  # noqa: PLR0913 - the command's options
        self,
        sub_id: Id,
        *,
        since: datetime | timedelta | str,
        until: datetime | timedelta | str | None = None,
        tenant: Id | None = None,
        type: str | Sequence[str] | None = None,  # noqa: A002 - the event field's name
        again: bool = False,
        by: str = "",
        why: str = "",
        dry_run: bool = False,
        progress: Callable[[BackfillReport], object] | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> BackfillReport:
        """Give a subscription the stored events that it matches now and has never had. Safe to repeat.

        That includes the events whose calls were dropped while it was disabled or removed. With `again`, it gets every
        matching event once for each `why`, unless its call is still waiting or running.

        `since` and `until` are aware datetimes, or ages such as "7d". Without `tenant`, it covers every tenant to which
        the subscription applies. `by` and `why` are required unless it is a `dry_run`, which only counts. After each
        page of events, it calls `progress`, and stops if `stopping` returns True. It does not wait for the runs.

        Raises SubscriptionNotFoundError or InvalidInputError before it changes anything.
        """
        from outbox_core.engine.model.operator_request import operator_request
        from outbox_core.operations.backfill.running import Backfill, event_range, require_subscription

        require_callbacks(progress=progress, stopping=stopping)
        if again not in (True, False):
            raise InvalidInputError(f"again: {again!r:.40} is not True or False")
        name = require_id(as_id(sub_id), "subscription id")
        chosen = [] if tenant is None else [self.tenant(tenant).tenant_id]
        wanted = event_range(since, until, type, self.store.maintenance.now())
        request = None if dry_run else operator_request(by, why, self.runtime.entropy.token())
        place = f"tenant {chosen[0]}" if chosen else "any tenant"
        require_subscription(self.store, name, chosen or self.tenants(having="subscriptions"), place)
        backfill = Backfill(self.store, self.runtime, name, wanted, request, again_for=why if again else None)
        for tenant_id in chosen or self.tenants():
            for report in backfill.run_tenant(tenant_id):
                if progress is not None:
                    progress(report)
                if stopping is not None and stopping():
                    return replace(report, ended=False)
        return backfill.report
