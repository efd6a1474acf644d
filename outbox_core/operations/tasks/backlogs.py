"""Count the waiting and failed work of subscriptions."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.operations.tasks.store.search import MongoSearch

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.tasks.scan import CountsBySubscription


class Amount(NamedTuple):
    """A number of tasks or bots' runs."""

    number: int | None = None
    """None if it is unknown."""
    exact: bool = False
    """False if the count stopped early, so that the number is a lower bound."""

    @property
    def text(self) -> str:
        """The number as a table shows it."""
        if self.number is None:
            return "?"
        return f"{self.number:,}" if self.exact else f"{self.number:,}+"


class Backlog(NamedTuple):
    """The work of one subscription that has not ended."""

    waiting: Amount = Amount()
    """Its unfinished work that no worker holds, including what is scheduled, retrying, suspended or paused."""
    failed: Amount = Amount()
    """Its dead letters."""


def backlogs_of(store: Store, subscriptions: Iterable[Subscription]) -> dict[tuple[str, str], Backlog]:
    """Return the backlogs by tenant and subscription id. That of a declared subscription covers all tenants."""
    by_target = defaultdict(list)
    for subscription in subscriptions:
        by_target[subscription.bot_id].append(subscription)
    backlogs = {}
    for name, of_target in by_target.items():
        tenants = {subscription.tenant_id for subscription in of_target}
        tenant_ids = None if ALL_TENANTS in tenants else sorted(tenants)
        waiting = store.part(MongoSearch).count_by_subscription(name, tenant_ids, failed=False)
        failed = store.part(MongoSearch).count_by_subscription(name, tenant_ids, failed=True)
        for one in of_target:
            backlogs[one.tenant_id, one.sub_id] = Backlog(_amount(waiting, one), _amount(failed, one))
    return backlogs


def _amount(counted: CountsBySubscription | None, subscription: Subscription) -> Amount:
    if counted is None:
        return Amount()
    number = 0
    for (tenant_id, sub_id), count in counted.counts.items():
        if sub_id == subscription.sub_id and subscription.tenant_id in {tenant_id, ALL_TENANTS}:
            number += count
    return Amount(number, counted.exact) if number or counted.exact else Amount()
