"""The tab's read-only pages about dead letters, subscriptions, consumers and pauses."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import LetterNotFoundError
from outbox_core.flower.base import ROWS, Page, PerTenantPage
from outbox_core.operations.deliveries import SubscriptionDetail, subscription_detail
from outbox_core.operations.tasks.backlogs import Backlog, backlogs_of
from outbox_core.operations.tasks.pausing import ActivePauses
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from outbox_core.engine.model.dead_letters import LetterGroup
    from outbox_core.operations.dead_letters import DeadLetters
    from outbox_core.outbox import Outbox

_SHOWN_PAUSES = 5

DEAD_FILTERS = ("tenant", "kind", "bot", "consumer", "error_class", "since", "until")


def find_letters(outbox: Outbox, filters: dict[str, Any]) -> DeadLetters:
    """Select dead letters by a page's filters, in which commas separate several kinds."""
    terms = dict(filters)
    if "kind" in terms:
        terms["kind"] = terms["kind"].split(",")
    return outbox.dead_letters(**terms)


class DeadLettersPage(Page):
    """Dead letters, grouped by bot and error."""

    template = section = "dead"

    def _variables(self) -> dict[str, Any]:
        filters = self.filters(*DEAD_FILTERS)
        letters = find_letters(self.outbox, filters)
        page = letters.page(after=self.given("after"), limit=ROWS)
        counted = self.count(("dead", *map(self.given, DEAD_FILTERS)), letters.count)
        groups: Counter[LetterGroup] = Counter()
        for of_tenant in (counted or {}).values():
            groups.update(of_tenant)
        return {"filters": filters, "page": page, "groups": groups, "is_counting": counted is None}


class DeliveryPage(Page):
    """A lifecycle delivery that failed."""

    template = "delivery"
    section = "dead"

    def _variables(self) -> dict[str, Any]:
        whole = self.outbox.dead_letter(self.given("id"))
        if whole.delivery is None:
            raise LetterNotFoundError(f"{whole.letter.letter_id} is not a lifecycle delivery")
        return {"whole": whole}


class SubscriptionsPage(PerTenantPage):
    """Subscriptions, their waiting and failed work, and whether they are paused."""

    template = section = "subscriptions"

    def _variables(self) -> dict[str, Any]:
        active = ActivePauses(self.outbox.store, self.outbox.paused())
        listing = self.listing(
            lambda one: ((sub.sub_id, sub) for sub in self.outbox.tenant(one).part(MongoSubscriptions).all())
        )
        pauses = [active.of_subscription(one.tenant_id, one) for one in listing["rows"]]
        if not self.given("after"):
            tenant = self.given("tenant") or ALL_TENANTS
            of_all = [one for one in self.outbox.subscriptions(tenant) if one.for_all_tenants]
            listing["rows"][:0] = [replace(one, tenant_id=tenant) for one in of_all]
            pauses[:0] = [active.of_subscription(tenant, one) for one in of_all]
        keys = [(one.tenant_id, one.sub_id) for one in listing["rows"]]
        backlogs = self.count(("backlogs", *keys), partial(backlogs_of, self.outbox.store, listing["rows"]))
        return {**listing, "pauses": pauses, "backlogs": backlogs or dict.fromkeys(keys, Backlog())}


class SubscriptionPage(Page):
    """One subscription, why its work waits, and its recent deliveries."""

    template = "subscription"
    section = "subscriptions"

    def _variables(self) -> dict[str, Any]:
        owner = self.given("tenant") or ALL_TENANTS
        detail = subscription_detail(self.outbox.store, owner, self.given("id"), ROWS)
        own_scope = Scope(PauseKind.SUBSCRIPTION, owner, self.given("id"))
        widest_first = sorted(detail.pauses, key=lambda pause: not pause.scope.applies_to(owner))
        return {
            "detail": detail,
            "owner": owner,
            "state": _state_of(detail, owner),
            "pauses": widest_first[:_SHOWN_PAUSES],
            "verb": "resume" if any(pause.scope == own_scope for pause in detail.pauses) else "pause",
        }


def _state_of(detail: SubscriptionDetail, tenant_id: str) -> str:
    if not detail.subscription.enabled:
        return "not active" if detail.subscription.declared else "disabled"
    if any(pause.scope.applies_to(tenant_id) for pause in detail.pauses):
        return "paused"
    return "held" if detail.held_until else "active"


class ConsumersPage(PerTenantPage):
    """Lifecycle consumers and their lag."""

    template = section = "consumers"

    def _variables(self) -> dict[str, Any]:
        return self.listing(self._consumers)

    def _consumers(self, tenant: str) -> list[tuple[str, Any]]:
        consumers = self.outbox.consumers(tenant)
        stream = consumers.state()
        return [(consumer.consumer_id, (consumer, stream)) for consumer in consumers.all()]


class PausesPage(Page):
    """Active pauses. The one whose key is the parameter `id` comes first."""

    template = section = "pauses"

    def _variables(self) -> dict[str, Any]:
        pauses = [pause for pause in self.outbox.paused() if pause.scope.key > self.given("after")]
        pauses = [one for one in pauses if not self.scope or one.scope.tenant_id in {"", ALL_TENANTS, self.scope}]
        linked = [one for one in pauses if one.scope.key == self.given("id")]
        shown = linked + [one for one in pauses[:ROWS] if one not in linked]
        return {"pauses": shown, "after": pauses[ROWS - 1].scope.key if len(pauses) > ROWS else ""}
