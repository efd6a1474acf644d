"""The methods of `Outbox` for finding effects across tenants, and for changing a waiting one."""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.dead_letters.api import dead_filter
from outbox_core.domain.dead_letter import operator_request
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import Id, as_id, is_event_id, is_text, split_key, task_key
from outbox_core.domain.observer import forbid_in_observer
from outbox_core.events.transaction import retry_transaction
from outbox_core.hinting import hint_queue
from outbox_core.inspection.timeline import Timeline
from outbox_core.ports.search import OWNED
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.overview import Activity
    from outbox_core.domain.subscription import Subscription
    from outbox_core.ports.effect_outbox import RowPage
    from outbox_core.ports.store import TenantStore

_TENANT_PAGE = 1_000
_MAX_PAGE = 1_000
_MAX_FOUND = 100


class Operating(Wiring):
    """Effects are returned as their stored documents; see docs/reference/data.md."""

    def tenants(self, *, having: str | None = None, after: str = "") -> Iterator[str]:
        """Yield the tenants with events or tasks in order, or those `having` "subscriptions" or "consumers"."""
        if having not in (None, *OWNED):
            raise InvalidInputError(f"having: {having!r:.40} must be one of {', '.join(OWNED)}")
        read: Callable[[str, int], Sequence[str]]
        if having == "consumers" and self._process.postgres:
            read = self.postgres.maintenance.consumer_tenants
        else:
            read = partial(self.store.search.owners, having) if having else self.store.maintenance.tenants
        while page := read(after, _TENANT_PAGE):
            yield from page
            after = page[-1]

    def subscriptions(self, tenant: Id) -> Sequence[Subscription]:
        """Return a tenant's readable subscriptions, including disabled ones."""
        return self.tenant(tenant).subscriptions.all(lambda _: None)

    def activity(self) -> Sequence[Activity]:
        """Return the finished and failed runs of each minute that had any in the last day, oldest first."""
        return self.store.figures.activity()

    def effects(
        self,
        state: str,
        *,
        tenant: Id | None = None,
        bot: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
        after: str = "",
        limit: int = 50,
    ) -> RowPage:
        """Return a page of effects: done and failed ones newest first, the others by due time.

        `since` and `until` bound that time inclusively. A page can be short; continue with `after=page.next_after`.
        """
        valid = dead_filter(bot=bot, since=since, until=until)
        if state not in tuple(State):
            raise InvalidInputError(f"state: {state!r:.40} must be one of {', '.join(State)}")
        if since and until and since > until:
            raise InvalidInputError("since: must not be later than until")
        if limit not in range(1, _MAX_PAGE + 1):
            raise InvalidInputError(f"limit: {limit!r:.40} must be a whole number from 1 to {_MAX_PAGE}")
        tenant_id = None if tenant is None else self.tenant(tenant).tenant_id
        return Timeline(self.store, State(state), valid.since, valid.until).page(tenant_id, bot, str(after), limit)

    def find_effects(self, any_id: Id, tenant: Id | None = None) -> Sequence[Mapping[str, Any]]:
        """Return up to 100 effects with this effect id, event id or task id."""
        wanted = as_id(any_id)
        if not is_event_id(wanted):
            return list(self._store_of(wanted).effects.rows([wanted]).values())
        tenants = list(self.tenants()) if tenant is None else [self.tenant(tenant).tenant_id]
        found = (
            row
            for store in map(self.tenant, self.store.search.locate(tenants, wanted))
            for row in (
                *store.effects.rows([task_key(store.tenant_id, wanted)]).values(),
                *store.effects.history_of([wanted]),
            )
        )
        return list(islice(found, _MAX_FOUND))

    def effect(self, effect_id: str) -> Mapping[str, Any]:
        """Return an effect, with its run record under `run`. Raises EffectNotFoundError."""
        return self._store_of(effect_id).effects.get(effect_id)

    def cancel(self, effect_id: str, *, by: str, why: str) -> bool:
        """Settle a pending, paused or blocked effect without running it, and audit that. Otherwise returns False."""
        return self._intervene(effect_id, by, why, cancel=True)

    def run_now(self, effect_id: str, *, by: str, why: str) -> bool:
        """Make a pending effect due now, and audit that. Returns False if it is already due or in another state."""
        return self._intervene(effect_id, by, why, cancel=False)

    def _intervene(self, effect_id: str, by: str, why: str, *, cancel: bool) -> bool:
        forbid_in_observer("change an effect")
        store, request = self._store_of(effect_id), operator_request(by, why, self.runtime.entropy.token())
        queue = store.effects.get(effect_id).get("queue") or ""
        change = store.effects.cancel if cancel else store.effects.run_now
        changed = retry_transaction(store, self.runtime, lambda opened: change(opened.transaction, effect_id, request))
        if changed and not cancel:
            hint_queue(self.runtime, store.tenant_id, queue)
        return changed

    def _store_of(self, effect_id: object) -> TenantStore:
        if not isinstance(effect_id, str) or not is_text(effect_id) or len(split_key(effect_id)) == 1:
            raise InvalidInputError(
                f"{effect_id!r:.80} is not an id; an effect id looks like tenant|event|subscription"
            )
        return self.tenant(split_key(effect_id)[0])
