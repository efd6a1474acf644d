"""Find the calls, events and schedules that have been due for long, and say why. The thresholds are the alerts'."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import effect_label
from outbox_core.common.payload import stored_time
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import default_queue
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.events.store.schedules import MongoSchedules
from outbox_core.operations.explain.context import ExplainContext
from outbox_core.operations.explain.history import span
from outbox_core.operations.explain.waiting import Fault, Unhindered, limit_use, obstacles
from outbox_core.operations.health.checks import MAX_LISTED, CheckResult
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.health.store.overdue import OverdueEffects
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.telemetry.metrics import Overview

OVERDUE_AFTER = timedelta(minutes=5)
_SCHEDULE_OVERDUE_AFTER = timedelta(minutes=2)
_CONSUMER_OVERDUE_AFTER = timedelta(minutes=30)
_MAX_QUEUES = 50
_MAX_TENANTS = 5
_STATUSES = ("error", "warning", "ok")
_BEHIND = "its workers are behind; add workers or raise --concurrency, or if they are idle, read their logs"


class _Wait(NamedTuple):
    status: str
    length: timedelta
    text: str
    fix: str = ""


class OverdueCalls:
    """Judges each stored queue by one of its overdue calls, so that the reads do not grow with a backlog.

    A wait that cannot end by itself is an error, and one for busy workers is a warning. A backlog behind a limit is
    intended, so it is only mentioned. Paused calls, batches that are filling and backfills are not overdue.
    A parked call is overdue only if its line is, and a call in an entry queue only if a permit is free.
    """

    def __init__(self, store: Store, runtime: Runtime, effects: OverdueEffects) -> None:
        self._store = store
        self._runtime = runtime
        self._effects = effects
        self._pauses = store.pauses.all()
        self._contexts: dict[str, ExplainContext] = {}

    def result(self) -> CheckResult | None:
        """Return a result if any call has waited for long."""
        waits = [*self._in_queues(), *self._behind_failed_calls()]
        if not waits:
            return None
        waits.sort(key=lambda wait: (_STATUSES.index(wait.status), -wait.length))
        listed = waits[:MAX_LISTED]
        more = f"; and {len(waits) - len(listed)} more" if len(waits) > len(listed) else ""
        fixes = dict.fromkeys(wait.fix for wait in listed if wait.fix)
        return CheckResult(listed[0].status, "; ".join(wait.text for wait in listed) + more, "; ".join(fixes))

    def _in_queues(self) -> Iterator[_Wait]:
        paused = {pause.scope.tenant_id for pause in self._pauses if pause.scope.kind is PauseKind.TENANT}
        tenants_by_queue = self._store.maintenance.due_queues(OVERDUE_AFTER.total_seconds(), with_default=True)
        for queue in sorted(tenants_by_queue, key=lambda one: bool(StoredQueue.parse(one).key))[:_MAX_QUEUES]:
            tenants = [tenant for tenant in tenants_by_queue[queue] if tenant not in paused][:_MAX_TENANTS]
            found = filter(None, (self._effects.next_in(queue, tenant) for tenant in tenants))
            oldest = max(filter(self._may_run, found), key=self._waited, default=None)
            if (
                oldest
                and StoredQueue.parse(queue).is_entry
                and not self._store.part(MongoLimitedCalls).needing_workers([queue])
            ):
                yield self._intended(oldest)
            elif StoredQueue.parse(queue).is_parked and (first := self._first_of_overdue_line(queue, paused)):
                yield self._in_queue(first)
            elif oldest and StoredQueue.parse(queue).is_parked:
                yield self._intended(oldest)
            elif oldest:
                yield self._in_queue(oldest)

    def _first_of_overdue_line(self, queue: str, paused: Collection[str]) -> StoredEffect | None:
        lines = self._store.part(MongoLimitedCalls).due_lines(queue, self._effects.until, _MAX_TENANTS, paused)
        found = filter(None, (self._effects.read(line.call) for line in lines))
        return next(filter(self._may_run, found), None)

    def _context(self, effect: StoredEffect) -> ExplainContext:
        if effect.tenant_id not in self._contexts:
            tenant = self._store.tenant(effect.tenant_id)
            context = ExplainContext(tenant, self._runtime.limits, self._pauses, self._store)
            context.own_quotas = self._runtime.declared_quotas()
            self._contexts[effect.tenant_id] = context
        return self._contexts[effect.tenant_id]

    def _waited(self, effect: StoredEffect) -> timedelta:
        now = self._context(effect).now
        return now - (effect.not_before or now)

    def _may_run(self, effect: StoredEffect) -> bool:
        """Return whether a call waits neither for the end of a pause, nor for its batch to fill."""
        context = self._context(effect)
        if context.task_pauses(effect.name, effect.queue, effect.origin_sub_id or effect.sub_id):
            return False
        declared = [self._runtime.declared_batches(), *(worker.batches for worker in context.workers or ())]
        filling_s = max((batches[effect.name][1] for batches in declared if effect.name in batches), default=0)
        return self._waited(effect) >= OVERDUE_AFTER + timedelta(seconds=filling_s)

    def _due_text(self, effect: StoredEffect) -> str:
        queue = effect.queue.name or default_queue(self._context(effect).workers or ())
        return f"a call of {effect.name or effect.kind} in queue {queue} has been due for {span(self._waited(effect))}"

    def _intended(self, effect: StoredEffect) -> _Wait:
        return _Wait("ok", self._waited(effect), f"{self._due_text(effect)}, as its limit requires")

    def _in_queue(self, effect: StoredEffect) -> _Wait:
        context = self._context(effect)
        waited = self._waited(effect)
        text = self._due_text(effect)
        reasons = [reason for reason in obstacles(context, effect) if not isinstance(reason, Unhindered)]
        if faults := [reason for reason in reasons if isinstance(reason, Fault)]:
            return _Wait("error", waited, text, _about(effect, faults))
        if _waits_for_limit(context, effect, has_free_process=not reasons):
            return self._intended(effect)
        return _Wait("warning", waited, text, _about(effect, reasons or [_BEHIND]))

    def _behind_failed_calls(self) -> Iterator[_Wait]:
        """Any other wait for an ordering key is intended, or is reported with the call that has the key."""
        for effect in filter(self._may_run, self._effects.first_blocked(_MAX_TENANTS)):
            context = self._context(effect)
            holder = context.store.effects.key_holder(effect.ordering_key)
            if holder is not None and holder.state == State.FAILED:
                waited = self._waited(effect)
                text = f"a call of {effect.name} has waited for its ordering key for {span(waited)}"
                yield _Wait("warning", waited, text, _about(effect, [context.flow_wait(effect)]))


def _about(effect: StoredEffect, reasons: Sequence[str]) -> str:
    return f"{effect_label(effect.effect_id)} of tenant {effect.tenant_id}: {'; '.join(reasons)}"


def _waits_for_limit(context: ExplainContext, effect: StoredEffect, *, has_free_process: bool) -> bool:
    """A limit can be free for a moment between two calls. It is still the cause if calls start and processes idle."""
    for limit in context.limits_of(effect):
        limiter = limit.limiter
        has_started_calls = bool(limiter.queue) and limiter.now - limiter.granted_at < OVERDUE_AFTER
        if limit_use(context, limit) or (limiter.limits and has_started_calls and has_free_process):
            return True
    return False


def overdue_events(overview: Overview) -> CheckResult | None:
    """Return a result if events wait to be matched against subscriptions. Paused tenants are not in the overview."""
    late = {tenant: age for tenant, age in overview.oldest_undrained.items() if age >= OVERDUE_AFTER}
    if not late:
        return None
    tenant = max(late, key=late.__getitem__)
    others = ", and those of other tenants wait too" if len(late) > 1 else ""
    text = f"an event of tenant {tenant} has waited for {span(late[tenant])} to be matched to its subscribers{others}"
    fix = (
        f"the default queue needs a running worker; if it has one, find the event with `outbox events list --tenant "
        f"{tenant}`, and `outbox explain --tenant {tenant} event ID` says what it waits for"
    )
    return CheckResult("warning", text, fix)


def overdue_consumers(overview: Overview) -> CheckResult | None:
    """Return a result if a consumer that is not paused is far behind."""
    late = {key: age for key, age in overview.waiting.items() if age >= _CONSUMER_OVERDUE_AFTER}
    if not late:
        return None
    tenant, consumer = max(late, key=late.__getitem__)
    text = f"consumer {consumer} of tenant {tenant} is {span(late[tenant, consumer])} behind"
    return CheckResult("warning", text, "`outbox consumers show` says whether it fails, or no process runs it")


def overdue_schedules(store: Store, overview: Overview) -> CheckResult | None:
    """Return a result if a schedule of a task or of events has not been fired."""
    texts = []
    fixes = []
    if overview.schedules.overdue >= _SCHEDULE_OVERDUE_AFTER:
        texts.append(f"a periodic task is {span(overview.schedules.overdue)} overdue")
        fixes.append("`outbox schedules` shows it, and which worker it needs")
    for stored in store.part(MongoSchedules).due(1):
        late = stored["now"] - (stored_time(stored, "check_at") or stored["now"])
        if late >= _SCHEDULE_OVERDUE_AFTER:
            texts.append(f"the event schedule {stored['_id']!s:.140} is {span(late)} overdue")
            fixes.append("the periodic checks of any running worker publish its events; read the workers' logs")
    return CheckResult("warning", "; ".join(texts), "; ".join(fixes)) if texts else None
