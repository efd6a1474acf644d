"""Tenant state that explanations read: the cursor, journal, past and current subscriptions, and pauses."""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.boards.store.observed import observed_cards
from outbox_core.common.ids import task_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.limits.controls import Controls
from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.model.states import State
from outbox_core.engine.pauses.scopes import TASK_KINDS, PauseKind, holds
from outbox_core.engine.store.workers import only_default_queue
from outbox_core.errors import AccessDeniedError
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import Cursor
from outbox_core.operations.explain.history import moment
from outbox_core.operations.limits.reading import declared_quotas, needed_quotas
from outbox_core.operations.tasks.pausing import ActivePauses, pause_sentence
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_queues import StoredQueue
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import JournalEntry
    from outbox_core.events.subscriptions import Subscription

_MAX_ENTRIES = 100
"""Maximum batches read per event. An event is drained again if the cursor is rewound."""


class AppliedLimit(NamedTuple):
    """One of the limits of a task or bot, with the limiter of one call's tenant and key."""

    quota: Quota
    """The limit without its overrides."""
    limiter: Limiter
    controls: Controls
    tenant_id: str
    digest: str = ""

    @property
    def held_by(self) -> str:
        """Who has made its longest hold."""
        return self.controls.hold(self.quota, self.tenant_id, self.digest).by


class ExplainContext:
    """A view of one tenant. The head and cursor are read first, everything else on demand.

    Effects and journal entries must be read after the cursor, or a concurrent drain could make an event appear drained
    without its effects. `now` is server time. Workers and permits are read from `deployment`, if it is given.
    `own_quotas` are the limits in this process's code.
    """

    def __init__(self, store: Tenant, limits: Limits, pauses: Sequence[Pause], deployment: Store | None = None) -> None:
        self.store = store
        self.deployment = deployment
        self.limits = limits
        self.own_quotas: Mapping[str, tuple[Quota, ...]] = {}
        head = store.part(MongoEventLog).head()
        self.cursor = store.part(MongoDrainProgress).look() or Cursor(seq=0, rev=0, now=head.now)
        self.head = head.last_seq if head.last_seq >= self.cursor.seq else store.part(MongoEventLog).head().last_seq
        self.now: datetime = self.cursor.now
        self._pauses = pauses
        self.pauses = ActivePauses(store.store, pauses)
        self.unreadable: list[str] = []
        self._card_exists: dict[str, bool] = {}
        self._sets: dict[str, Mapping[str, Subscription] | None] = {}

    @cached_property
    def subscriptions(self) -> Mapping[str, Subscription]:
        """Current subscriptions, including disabled ones. Decoding errors are collected in `unreadable`."""
        own = self.store.part(MongoSubscriptions).all(self.unreadable.append)
        of_all = [one for one in self.store.part(MongoSubscriptions).enabled() if one.for_all_tenants]
        return {subscription.sub_id: subscription for subscription in (*own, *of_all)}

    @cached_property
    def subscribed_tasks(self) -> frozenset[str]:
        """The names of the tasks that the current subscriptions call."""
        return frozenset(one.bot_id for one in self.subscriptions.values() if one.calls_task)

    def tasks_of(self, runs: Mapping[str, Mapping[str, Any]]) -> dict[str, StoredEffect]:
        """Return the stored tasks that these run records of launches have enqueued, by the launch's id."""
        keys = {
            launch_id: task_key(self.store.tenant_id, stored_text(run["result"], "task_id"))
            for launch_id, run in runs.items()
            if isinstance(run.get("result"), dict) and "task_id" in run["result"]
        }
        tasks = self.store.part(MongoAdministeredEffects).stored(set(keys.values()))
        found = {launch_id: tasks[key] for launch_id, key in keys.items() if key in tasks}
        # A bot may also return the id of a task.
        return {
            key: self._current_task(one)
            for key, one in found.items()
            if one.has_origin or one.name == runs[key].get("bot_id")
        }

    def _current_task(self, task: StoredEffect) -> StoredEffect:
        """Return a task or, if a canvas has replaced it, a failed or else an unfinished task of that canvas."""
        if not task.replaced_by:
            return task
        rows = self.store.part(MongoAdministeredEffects).stored(
            [task_key(self.store.tenant_id, one) for one in task.replaced_by]
        )
        unfinished = [row for row in rows.values() if row.state != State.DONE]
        return min(unfinished, key=lambda row: row.state != State.FAILED, default=task)

    def subscription(self, sub_id: str) -> Subscription | str | None:
        """Return a current subscription, its decoding error, or None if it does not exist."""
        return self.subscriptions.get(sub_id) or self.store.part(MongoSubscriptions).get([sub_id]).get(sub_id)

    @cached_property
    def ahead(self) -> Sequence[LogEntry]:
        """The entries that the next drain batch would read."""
        return self.store.part(MongoEventLog).read_after(self.cursor.seq, self.limits.event_batch, bare=True)

    @cached_property
    def workers(self) -> Sequence[Worker] | None:
        """The workers that have reported, or None if they cannot be read."""
        try:
            return None if self.deployment is None else self.deployment.workers.all()
        except AccessDeniedError:
            return None

    @cached_property
    def only_default_queue(self) -> str:
        """The queue that operators see as the default one, or "" if there is none."""
        return "" if self.deployment is None else only_default_queue(self.deployment.workers)

    def worker(self, worker_id: str) -> Worker | None:
        """Return the worker that stores this id with its claims, if it has reported."""
        return next((worker for worker in self.workers or () if worker.worker_id == worker_id), None)

    def card_exists(self, card_id: str) -> bool:
        """Return whether a card exists and is not deleted."""
        if card_id not in self._card_exists:
            self._card_exists[card_id] = observed_cards(self.store).entities.is_live(card_id)
        return self._card_exists[card_id]

    def entries_of(self, seq: int) -> Sequence[JournalEntry]:
        """Read the journal entries that cover a sequence number, oldest first."""
        return self.covering(self.store.part(MongoDrainProgress).journal(seq - 1, seq, _MAX_ENTRIES), seq)

    def covering(self, journal: Sequence[JournalEntry], seq: int) -> Sequence[JournalEntry]:
        """Select the entries that cover a sequence number, oldest first."""
        covering = [entry for entry in journal if entry.first_seq <= seq <= entry.last_seq]
        # Entries without a timestamp predate all entries that have one.
        return sorted(covering, key=lambda entry: (entry.drained_at is not None, entry.drained_at or self.now))

    def subscriptions_of(self, entry: JournalEntry) -> Mapping[str, Subscription] | None:
        """Return the subscriptions that a batch was matched against, or None if unknown."""
        if entry.rules is None:
            return None
        if entry.rules not in self._sets:
            stored = self.store.part(MongoSubscriptions).remembered(entry.rules) if entry.rules else ()
            self._sets[entry.rules] = (
                None if stored is None else {subscription.sub_id: subscription for subscription in stored}
            )
        return self._sets[entry.rules]

    def flow_wait(self, effect: StoredEffect) -> str:
        """Describe the ordering key or limit that an effect waits for, or return "" if there is none."""
        if effect.state == State.BLOCKED:
            holder = self.store.effects.key_holder(effect.ordering_key)
            if holder is None:
                return "the key is free, so the next sweep will unblock its first call"
            if holder.state == State.FAILED:
                return f"the failed call {holder.effect_id} holds the key until it is retried or cancelled"
            return f"{holder.effect_id} holds the key and is {holder.state}"
        limits = self.limits_of(effect) if effect.state == State.PENDING else ()
        return "; ".join(map(_last_use, limits))

    @cached_property
    def quotas(self) -> Mapping[str, tuple[Quota, ...]]:
        """The limits of each task and bot, as the workers or else this process have them."""
        return declared_quotas(self.own_quotas, self.workers or ())

    def limits_of(self, effect: StoredEffect) -> list[AppliedLimit]:
        """Return the limits of an effect. If no worker has reported any, return the one that was last used."""
        name = effect.queue.key
        if not name:
            return []
        if self.deployment is not None and (found := self._declared_limits(self.deployment, effect)):
            return found
        last = self.store.part(MongoAdministeredEffects).limiter(name)
        return [] if last is None else [AppliedLimit(Quota(name), last, Controls(), effect.tenant_id)]

    def _declared_limits(self, deployment: Store, effect: StoredEffect) -> list[AppliedLimit]:
        tenant_id = effect.tenant_id
        found = []
        for quota in needed_quotas(self.quotas, str(effect.queue)):
            digest = quota.digest_in(effect.charges)
            key = quota.limiter_key(tenant_id, digest)
            controls = deployment.limiters.controls_of({quota.key, key})
            hold = controls.hold(quota, tenant_id, digest)
            applied = controls.applied(quota, tenant_id, digest)
            lacks_key = quota.per_key and not digest
            if (quota.limits or applied.limits or hold.until > self.now) and not lacks_key:
                limiter = deployment.limiters.read(key).current(applied, hold)
                found.append(AppliedLimit(quota, limiter, controls, tenant_id, digest))
        return found

    def tenant_paused(self) -> str:
        """Describe the tenant's pause, or return "" if there is none."""
        return self._describe_pause(lambda pause: pause.scope.kind is PauseKind.TENANT)

    def paused(self, sub_id: str, bot_id: str) -> str:
        """Describe the pause of a subscription or what it runs, or return "" if there is none."""
        subscription = self.subscriptions.get(sub_id) if self._pauses else None
        if subscription is None:
            return self._describe_pause(lambda pause: holds([pause.scope], sub_id, bot_id))
        pauses = self.pauses.of_subscription(self.store.tenant_id, subscription)
        return self._describe_pause(lambda pause: pause.scope.kind is not PauseKind.TENANT and pause in pauses)

    def task_pauses(self, name: str, queue: StoredQueue, sub_id: str = "") -> list[Pause]:
        """Return the pauses of the tenant and those that select a task, given its name, queue and subscription."""
        return self.pauses.of_task(self.store.tenant_id, name, queue.name, sub_id)

    def _describe_pause(self, applies: Callable[[Pause], bool]) -> str:
        for pause in self._pauses:
            if pause.scope.applies_to(self.store.tenant_id) and applies(pause):
                is_bot = pause.scope.kind is PauseKind.BOT and pause.scope.name not in self.subscribed_tasks
                if pause.scope.kind in TASK_KINDS and not is_bot:
                    return pause_sentence(pause)
                what = f"{pause.scope.kind.value} {pause.scope.name or pause.scope.tenant_id}"
                return f"{what} was paused at {moment(pause.at)} by {pause.by}: {pause.why}"
        return ""


def _last_use(limit: AppliedLimit) -> str:
    limiter = limit.limiter
    text = f"{f'sharing the limit {limit.quota.name},' if limit.quota.is_shared else 'limited to'} {limiter.limits}"
    if limiter.held_until > limiter.now:
        return f"{text}; the limit is held until {moment(limiter.held_until)} by {limit.held_by}"
    return f"{text}; the last start was at {moment(limiter.granted_at)}"
