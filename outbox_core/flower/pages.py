"""The tab's read-only pages about events, and the pauses."""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS, TASKS, split_key
from outbox_core.common.limits import TICK_SHARE
from outbox_core.effects.flow import broker_queue
from outbox_core.effects.states import LIVE, State
from outbox_core.errors import EffectNotFoundError, LetterNotFoundError
from outbox_core.flower.base import ROWS, Page, PerTenantPage
from outbox_core.flower.task_pages import TaskDetailPage

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.effects.dead_letters import LetterGroup
    from outbox_core.telemetry.metrics import Activity, Overview

DEAD_FILTERS = ("tenant", "kind", "bot", "consumer", "error_class", "since", "until")
_TOP = 10
_BARS = 60


class OverviewPage(Page):
    """The state of the whole deployment."""

    template = "overview"
    section = "events"

    def _variables(self) -> dict[str, Any]:
        activity = self.outbox.activity()
        limits = self.outbox.settings.limits
        overview: Overview | None = self.count("overview", self.outbox.overview)
        if overview is None:
            return {"overview": None, "refresh": 1}
        totals = Counter[str]()
        for (state, _tenant), count in overview.rows.items():
            totals[state] += count
        overdue = overview.ticks_overdue.get("sweep")
        hours = 24 if self.given("hours") == "24" else 1
        failures = {failure.effect_id: (period.minute, failure) for period in activity for failure in period.failures}
        return {
            "overview": overview,
            "totals": totals,
            "last_tick": None if overdue is None else overdue + limits.sweep_tick * TICK_SHARE,
            "ticks_late": overdue is None or overdue > 3 * limits.sweep_tick,
            "hours": hours,
            "bars": _bars(activity, max([overview.now, *(period.minute for period in activity[-1:])]), hours),
            "failures": sorted(failures.values(), reverse=True)[:_TOP],
            "refresh": self.auto_refresh,
        }


def _bars(activity: Sequence[Activity], now: datetime, minutes: int) -> dict[datetime, Counter[str]]:
    """Sum the activity into equal periods that end with the current minute."""
    width = timedelta(minutes=minutes)
    end = now.replace(second=0, microsecond=0) + timedelta(minutes=1)
    bars = {end - (_BARS - index) * width: Counter[str]() for index in range(_BARS)}
    for period in activity:
        bars.get(end + (period.minute - end) // width * width, Counter()).update(done=period.done, failed=period.failed)
    return bars


class EffectsPage(Page):
    """The effects in one state, or those with an id."""

    template = section = "effects"

    def _variables(self) -> dict[str, Any]:
        state = self.given("state") or State.PENDING
        filters = self.filters("tenant", "bot", "since", "until")
        variables = {"state": state, "states": list(State), "filters": filters}
        if wanted := self.given("id"):
            return {**variables, "rows": self.outbox.find_effects(wanted, filters.get("tenant")), "page": None}
        page = self.outbox.effects(state, after=self.given("after"), limit=ROWS, **filters)
        return {**variables, "rows": page.rows, "page": page}


class EffectDetailPage(TaskDetailPage):
    """One effect, from its event to its last attempt. The effect of a task is shown as that task."""

    template = "effect"
    section = "effects"

    def _variables(self) -> dict[str, Any]:
        effect_id = self.given("id")
        match split_key(effect_id):
            case [tenant, kind, task_id] if kind == TASKS:
                self.template = TaskDetailPage.template
                self.section = TaskDetailPage.section
                return self.task_variables(task_id, tenant)
        effect: dict[str, Any] = {}
        with suppress(EffectNotFoundError):  # Its run record may remain.
            effect.update(self.outbox.effect(effect_id))
        explanation: Any = self.outbox.explain(split_key(effect_id)[0], effect=effect_id, data=True)
        if effect.get("run"):
            arguments = effect["run"].get("args")
        else:
            subscriptions = self.outbox.subscriptions(explanation.tenant_id)
            arguments = next((sub.vars for sub in subscriptions if sub.sub_id == effect.get("sub_id")), None)
        queue = broker_queue(str(effect.get("queue") or ""))
        refresh = 2 if effect.get("state") in (*LIVE, State.BLOCKED) else 0
        return {
            "effect": effect,
            "explanation": explanation,
            "arguments": arguments,
            "queue": queue,
            "refresh": refresh,
        }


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
    """Subscriptions and whether they are paused."""

    template = section = "subscriptions"

    def _variables(self) -> dict[str, Any]:
        paused = {(pause.scope.kind, pause.scope.tenant_id, pause.scope.name) for pause in self.outbox.paused()}
        listing = self.listing(lambda one: ((sub.sub_id, sub) for sub in self.outbox.tenant(one).subscriptions.all()))
        if not self.given("after"):
            tenant = self.given("tenant") or ALL_TENANTS
            declared = [one for one in self.outbox.subscriptions(tenant) if one.declared]
            listing["rows"][:0] = [replace(one, tenant_id=tenant) for one in declared]
        return {**listing, "paused": paused}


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
        return {"pauses": pauses[:ROWS], "after": pauses[ROWS - 1].scope.key if len(pauses) > ROWS else ""}
