"""The methods of `Outbox` for operators."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import Id, as_id, is_event_id, is_text, split_key, task_key
from outbox_core.common.limits import DEFAULT_RATE
from outbox_core.common.scanning import note_scanned
from outbox_core.common.user_code import require_callbacks
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.errors import InvalidInputError
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.dead_letters import SettleReport
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.operations.audit import AuditProgress
    from outbox_core.operations.audit.report import AuditReport
    from outbox_core.operations.dead_letters import DeadLetters, LetterSource, WholeLetter
    from outbox_core.operations.explain.model import Explanation
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.store.effects.reading import EffectPage
    from outbox_core.telemetry.metrics import Activity, MetricsStore, Overview, RelayBacklog


_TENANT_PAGE = 1_000
_FIRST_TENANT_PAGES = (2, 50)
"""Many callers only ask whether there are tenants, or show a page of them."""

_MAX_PAGE = 1_000
_MAX_FOUND = 100


class OperatorMethods(Wiring):
    """Effects are returned as their stored documents; see schema/README.md."""

    def overview(self, top: int = 20, *, backlog: bool = True) -> Overview:
        """Return the deployment's metrics, with each per-tenant list limited to `top` entries.

        `unknown` names the fields that could not be read in full. Raises InvalidInputError if `top` is below 1.
        With `backlog=False`, the unfinished calls are not counted, which is quicker if there are many.
        """
        from outbox_core.operations.overview import with_postgres_consumers, with_tasks_demand, with_upkeep_demand
        from outbox_core.telemetry.metrics import BACKLOG_FIGURES, CONSUMER_FIGURES

        if top < 1:
            raise InvalidInputError(f"top must be at least 1, not {top}")
        _, *others = self.databases
        overview = replace(self.stored_metrics.read(top, backlog=backlog), relay=self.relay_backlog())
        if not backlog:
            overview = overview.without(*BACKLOG_FIGURES)
        if self._has_store:  # It replaces the alarms, so it precedes those of PostgreSQL.
            overview = with_tasks_demand(overview, self.store, self.runtime, top)
        if others:
            overview = with_postgres_consumers(overview, self.postgres.metrics, top)
        elif not self.is_lifecycle_known:
            overview = overview.without(*CONSUMER_FIGURES)
        return with_upkeep_demand(overview)

    def relay_backlog(self) -> RelayBacklog | None:
        """Return the calls that wait in PostgreSQL for the relay, or None if PostgreSQL is not configured.

        The result has the number of `rows` and the age of the `oldest`, or an `error` if they could not be read.
        """
        from outbox_core.operations.relay import read_backlog

        postgres = self._process.postgres
        return None if postgres is None else read_backlog(postgres.calls)

    def tenants(self, *, having: str | None = None, after: str = "") -> Iterator[str]:
        """Yield the tenants with events or tasks in order, or those `having` subscriptions, consumers or schedules."""
        from outbox_core.operations.tasks.store.search import OWNED, MongoSearch

        if having not in (None, *OWNED):
            raise InvalidInputError(f"having: {having!r:.40} must be one of {', '.join(OWNED)}")
        read: Callable[[str, int], Sequence[str]]
        if having == "consumers" and self._observed_postgres:
            read = self.postgres.maintenance.consumer_tenants
        else:
            read = partial(self.store.part(MongoSearch).owners, having) if having else self.store.maintenance.tenants
        sizes = iter(_FIRST_TENANT_PAGES)
        while page := read(after, next(sizes, _TENANT_PAGE)):
            for tenant_id in page:
                yield tenant_id
                note_scanned(1, "tenants")
            after = page[-1]

    def subscriptions(self, tenant: Id) -> Sequence[Subscription]:
        """Return a tenant's readable subscriptions, including disabled ones, and then those for all tenants.

        For the tenant "*", return only the latter. A declared one that is not active yet is not `enabled`.
        """
        from outbox_core.subscriptions.declaring import subscriptions_of

        return subscriptions_of(self.store, as_id(tenant))

    def activity(self) -> Sequence[Activity]:
        """Return the runs of each minute that had any in the last day, oldest first.

        Each entry has the `minute`, the counts `done` and `failed`, and the last `failures`.
        """
        from outbox_core.operations.metrics.store.metrics import MongoMetricsStore

        return self.store.part(MongoMetricsStore).activity()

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
    ) -> EffectPage:
        """Return a page of effects: done and failed ones newest first, the others by due time.

        `since` and `until` bound that time inclusively. A page can be short; continue with `after=page.next_after`.
        """
        from outbox_core.operations.dead_letters import dead_filter
        from outbox_core.operations.listing import StateRange

        valid = dead_filter(bot=bot, since=since, until=until)
        if state not in tuple(State):
            raise InvalidInputError(f"state: {state!r:.40} must be one of {', '.join(State)}")
        if since and until and since > until:
            raise InvalidInputError("since: must not be later than until")
        if limit not in range(1, _MAX_PAGE + 1):
            raise InvalidInputError(f"limit: {limit!r:.40} must be a whole number from 1 to {_MAX_PAGE}")
        tenant_id = self._tenant_id(tenant)
        return StateRange(self.store, State(state), valid.since, valid.until).page(tenant_id, bot, str(after), limit)

    def find_effects(self, any_id: Id, tenant: Id | None = None) -> Sequence[Mapping[str, Any]]:
        """Return up to 100 effects with this effect id, event id or task id."""
        from outbox_core.operations.tasks.store.search import MongoSearch
        from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

        wanted = as_id(any_id)
        if not is_event_id(wanted):
            return list(self._store_of(wanted).part(MongoAdministeredEffects).rows([wanted]).values())
        tenants = list(self.tenants()) if tenant is None else [self.tenant(tenant).tenant_id]
        found = (
            row
            for store in map(self.tenant, self.store.part(MongoSearch).locate(tenants, wanted))
            for row in (
                *store.part(MongoAdministeredEffects).rows([task_key(store.tenant_id, wanted)]).values(),
                *store.part(MongoAdministeredEffects).history_of([wanted]),
            )
        )
        return list(islice(found, _MAX_FOUND))

    def effect(self, effect_id: str) -> Mapping[str, Any]:
        """Return an effect, with its run record under `run`. Raises EffectNotFoundError."""
        from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

        return self._store_of(effect_id).part(MongoAdministeredEffects).get(effect_id)

    def cancel(self, effect_id: str, *, by: str, why: str) -> bool:
        """Settle a pending, paused or blocked effect without running it, and audit that. Otherwise returns False.

        A task's result becomes REVOKED. For a result backend other than "outbox", the next free worker stores that.
        """
        return self._intervene(effect_id, by, why, cancel=True)

    def run_now(self, effect_id: str, *, by: str, why: str) -> bool:
        """Make a pending effect due now, and audit that.

        Returns False if it is already due, in another state, or a suspended task, which would only suspend again. It
        also does if a worker would drop the effect, because its subscription was disabled, removed or changed.
        """
        return self._intervene(effect_id, by, why, cancel=False)

    def _intervene(self, effect_id: str, by: str, why: str, *, cancel: bool) -> bool:
        from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
        from outbox_core.operations.tasks.lookup import recognized
        from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

        forbid_in_observer("change an effect")
        store = self._store_of(effect_id)
        request = _operator_request(self.runtime, by, why)
        effect = recognized(self.store, StoredEffect(store.part(MongoAdministeredEffects).get(effect_id)))
        if effect.has_made_call or (not cancel and effect.is_suspended):
            return False
        changer = TaskChanger(self.store, self.runtime, TaskAction.CANCEL if cancel else TaskAction.RUN, request)
        return changer.change_unfinished(store, [effect]).settled == 1

    def _tenant_id(self, tenant: Id | None) -> str | None:
        return None if tenant is None else self.tenant(tenant).tenant_id

    def _store_of(self, effect_id: object) -> Tenant:
        if not isinstance(effect_id, str) or not is_text(effect_id) or len(split_key(effect_id)) == 1:
            raise InvalidInputError(
                f"{effect_id!r:.80} is not an id; an effect id looks like tenant|event|subscription"
            )
        return self.tenant(split_key(effect_id)[0])

    @property
    def stored_metrics(self) -> MetricsStore:
        """The metrics of `main_database`."""
        from outbox_core.operations.metrics.store.metrics import MongoMetricsStore

        return self.store.part(MongoMetricsStore) if self._has_store else self.postgres.metrics

    @property
    def _letters(self) -> LetterSource:
        from outbox_core.operations.dead_letters import BothDatabases

        return BothDatabases(self.cards_database, self.lifecycle) if len(self.databases) > 1 else self.main_database

    def dead_letters(  # noqa: PLR0913 - the terms of a filter
        self,
        tenant: Id | None = None,
        *,
        kind: str | Iterable[str] = (),
        bot: str | None = None,
        subscription: str | None = None,
        consumer: str | None = None,
        error_class: str | None = None,
        since: datetime | None = None,
        until: datetime | None = None,
    ) -> DeadLetters:
        """Select the dead letters of one tenant, or of all tenants in turn.

        `kind` is one or more of "effect", "event" and "delivery". `since` (inclusive) and `until` (exclusive) filter on
        the time of dead-lettering. Iterate over the result, or call its `page`, `count`, `replay` or `discard`. Raises
        InvalidInputError for an invalid filter.
        """
        from outbox_core.operations.dead_letters import DeadLetters, dead_filter

        query = dead_filter(
            kind=kind,
            bot=bot,
            subscription=as_id(subscription),
            consumer=consumer,
            error_class=error_class,
            since=since,
            until=until,
        )
        return DeadLetters(self._letters, self.runtime, as_id(tenant), query)

    def dead_letter(self, letter_id: str) -> WholeLetter:
        """Return a dead letter in full, even if it was replayed or discarded. Raises LetterNotFoundError."""
        from outbox_core.operations.dead_letters import whole_letter

        return whole_letter(self._letters, letter_id)

    def replay_letters(
        self,
        *letter_ids: str,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        from_start: bool = False,
        despite: Sequence[str] = (),
        dry_run: bool = False,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Replay dead letters by id; see `DeadLetters.replay`. Raises LetterNotFoundError before any write."""
        from outbox_core.engine.model.dead_letters import Settling
        from outbox_core.operations.dead_letters import settle_letters, stopped_by
        from outbox_core.operations.despite import with_despite

        request = replace(with_despite(_operator_request(self.runtime, by, why), despite), from_start=from_start)
        runtime = stopped_by(stopping, self.runtime)
        return settle_letters(self._letters, runtime, Settling.REPLAY, letter_ids, request, rate=rate, dry_run=dry_run)

    def discard_letters(
        self,
        *letter_ids: str,
        by: str,
        why: str,
        rate: int = DEFAULT_RATE,
        without_undo: bool = False,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Discard dead letters by id; see `DeadLetters.discard`. Raises LetterNotFoundError before any write."""
        from outbox_core.engine.model.dead_letters import Settling
        from outbox_core.operations.dead_letters import settle_letters, stopped_by

        request = replace(_operator_request(self.runtime, by, why), without_undo=without_undo)
        runtime = stopped_by(stopping, self.runtime)
        return settle_letters(self._letters, runtime, Settling.DISCARD, letter_ids, request, rate=rate)

    def explain(  # noqa: PLR0913 - one keyword per kind of target
        self,
        tenant: Id,
        *,
        event: Id | None = None,
        card: Id | None = None,
        subscription: str | None = None,
        effect: str | None = None,
        task: Id | None = None,
        before: int | None = None,
        limit: int | None = None,
        data: bool = False,
    ) -> Explanation:
        """Explain what happened to one event (by id or sequence number), card, subscription, effect or task.

        `limit` is the number of a card's events to show (default 20) below sequence number `before`, or of log entries
        to test a subscription against (default 100). `data` includes the event's payload. Raises a DefinitiveError if
        the target does not exist.
        """
        from outbox_core.operations.explain.targets import explain

        return explain(
            self.tenant(tenant),
            self.runtime.limits,
            self.store.pauses.all(),
            event=event if isinstance(event, int) else as_id(event),
            card=as_id(card),
            subscription=as_id(subscription),
            effect=effect,
            task=as_id(task),
            before=before,
            limit=limit,
            data=data,
            deployment=self.store,
        )

    def audit(
        self, tenant: Id, *, first_seq: int = 1, last_seq: int | None = None, tell: AuditProgress | None = None
    ) -> AuditReport:
        """Verify that each event up to the cursor, or `last_seq`, has its effects or a recorded skip reason.

        Read-only. A million events may take minutes.
        """
        from outbox_core.operations.audit import audit_tenant

        require_callbacks(tell=tell)
        return audit_tenant(self.tenant(tenant), self.runtime, first_seq=first_seq, last_seq=last_seq, tell=tell)

    def repair(
        self,
        tenant: Id,
        *,
        by: str,
        why: str,
        first_seq: int = 1,
        last_seq: int | None = None,
        tell: AuditProgress | None = None,
    ) -> AuditReport:
        """Audit the tenant and recreate missing effects, recording `by` and `why` for each.

        Idempotent.
        """
        from outbox_core.operations.audit import repair_tenant

        store = self.tenant(tenant)
        request = _operator_request(self.runtime, by, why)
        require_callbacks(tell=tell)
        return repair_tenant(store, self.runtime, request, first_seq=first_seq, last_seq=last_seq, tell=tell)


def _operator_request(runtime: Runtime, by: str, why: str) -> OperatorRequest:
    from outbox_core.engine.model.operator_request import operator_request

    return operator_request(by, why, runtime.entropy.token())
