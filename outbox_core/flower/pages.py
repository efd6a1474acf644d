"""The tab's read-only pages about events, and the pauses."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.effects.model import DEFAULT_TENANT
from outbox_core.errors import LetterNotFoundError
from outbox_core.flower.base import ROWS, Page, PerTenantPage
from outbox_core.operations.tasks.backlogs import Backlog, backlogs_of

if TYPE_CHECKING:
    from outbox_core.effects.dead_letters import LetterGroup

_END = 2**62
DEAD_FILTERS = ("tenant", "kind", "bot", "consumer", "error_class", "since", "until")


class EventsPage(Page):
    """A tenant's log, newest first, or the newest event of each tenant."""

    template = section = "events"

    def _variables(self) -> dict[str, Any]:
        after = self.given("after")
        tenants = [self.scope] if self.scope else list(islice(self.outbox.tenants(after=after), ROWS))
        variables = {"overview": self.count("overview", self.outbox.overview), "refresh": self.auto_refresh}
        if not self.scope and (after or len(tenants) != 1):
            logs = {one: self.outbox.tenant(one).log.read_before(_END, 1, bare=True) for one in tenants}
            return {**variables, "logs": logs, "owner": "", "after": tenants[-1] if len(tenants) == ROWS else ""}
        entries = self.outbox.tenant(tenants[0]).log.read_before(self.number("after", _END), ROWS, bare=True)
        last = entries[-1].seq if len(entries) == ROWS else ""
        return {**variables, "logs": {tenants[0]: entries}, "owner": tenants[0], "after": last}


class EventPage(Page):
    """One event, by its id or sequence number, with what each subscription made of it."""

    template = "event"
    section = "events"

    def _variables(self) -> dict[str, Any]:
        tenant = self.given("tenant") or DEFAULT_TENANT
        found: Any = self.outbox.explain(tenant, event=self.given("id") or self.number("seq", 0), data=True)
        listed = self.outbox.find_tasks(tenant=tenant, event=found.event_id) if found.event_id else ()
        work = {one.effect_id: one for one in listed}
        return {"found": found, "work": work, "refresh": self.auto_refresh}


class DeadLettersPage(Page):
    """Dead letters, grouped by bot and error."""

    template = section = "dead"

    def _variables(self) -> dict[str, Any]:
        filters = self.filters(*DEAD_FILTERS)
        letters = self.outbox.dead_letters(**filters)
        page = letters.page(after=self.given("after"), limit=ROWS)
        counted = self.count(("dead", *map(self.given, DEAD_FILTERS)), letters.count)
        groups: Counter[LetterGroup] = Counter()
        for of_tenant in (counted or {}).values():
            groups.update(of_tenant)
        return {"filters": filters, "page": page, "groups": groups, "refresh": int(counted is None)}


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
        paused = {(pause.scope.kind, pause.scope.tenant_id, pause.scope.name) for pause in self.outbox.paused()}
        listing = self.listing(lambda one: ((sub.sub_id, sub) for sub in self.outbox.tenant(one).subscriptions.all()))
        if not self.given("after"):
            tenant = self.given("tenant") or ALL_TENANTS
            declared = [one for one in self.outbox.subscriptions(tenant) if one.declared]
            listing["rows"][:0] = [replace(one, tenant_id=tenant) for one in declared]
        keys = [(one.tenant_id, one.sub_id) for one in listing["rows"]]
        backlogs = self.count(("backlogs", *keys), partial(backlogs_of, self.outbox.store, listing["rows"]))
        if backlogs is None:
            return {**listing, "paused": paused, "backlogs": dict.fromkeys(keys, Backlog()), "refresh": 1}
        return {**listing, "paused": paused, "backlogs": backlogs}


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
    """Active pauses."""

    template = section = "pauses"

    def _variables(self) -> dict[str, Any]:
        pauses = [pause for pause in self.outbox.paused() if pause.scope.key > self.given("after")]
        pauses = [one for one in pauses if not self.scope or one.scope.tenant_id in {"", ALL_TENANTS, self.scope}]
        return {"pauses": pauses[:ROWS], "after": pauses[ROWS - 1].scope.key if len(pauses) > ROWS else ""}
