"""Erase events, together with the tasks and runs that have had their data.

A crash may follow any of these writes. The event comes last, so the same filter finds it again, and erased work keeps
the ids that lead to it.

1. Discard the failed launches, and remove the errors and results of all. The audit record is in this transaction.
2. Erase the tasks, as `outbox tasks erase` does.
3. Read the work again, because a task may have made a call just before it ended. Go back to 1 if there is more.
4. Remove the remaining ordering keys and chunks.
5. Remove the event's subject and data and its launches' copies in one transaction, because an audit compares them.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import effect_label, is_built_in, join_key, task_key
from outbox_core.effects.causes import batch_source, is_batch_source
from outbox_core.effects.dead_letters import SettleReport
from outbox_core.effects.states import State
from outbox_core.errors import OutboxError, TransientError
from outbox_core.events.staged import relay_tenant
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.relay import backlog_text
from outbox_core.operations.tasks.data import DataChanger
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.tasks.display import one_line
from outbox_core.telemetry.stored_meters import FLUSH_S

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.effects.stored import StoredEffect
    from outbox_core.events.model import Event
    from outbox_core.events.search import EventSearch
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.tasks.api import TaskOperatorMethods
    from outbox_core.store import TenantStore
    from outbox_core.tasks.sql.receipts import Receipts

_AUDIT_CODE = "events:erased"
_TASKS_PER_WRITE = 100
_MAX_ROUNDS = 3
_RELAY_WAIT_S = 3.0
_RELAY_POLL_S = 0.1
_REPORTING = timedelta(seconds=FLUSH_S + 2)
"""A worker adds a failure to the recent activity within this time."""

_UNDRAINED = "no worker has matched it yet; start a worker, or resume its tenant"
_CHANGING = "its work is still changing; run the command again"
_NEW_CHUNK = "a large argument may be a copy of it, but is too new to delete; run the command again in five minutes"
_ERASE_TASKS = "use the same --search with `outbox tasks list` to see the tasks, and `outbox tasks erase` to erase them"


class EventEraser:
    """Erases events for one request. Each tenant gets one audit record. Every method may raise TransientError."""

    def __init__(
        self, outbox: OperatorMethods, request: OperatorRequest, *, dry_run: bool, receipts: Receipts | None = None
    ) -> None:
        self._receipts = receipts
        self._outbox = outbox
        self._store = outbox.store
        self._runtime = outbox.runtime
        self._request = request
        self._dry_run = dry_run
        self._tasks = DataChanger(outbox.store, outbox.runtime, request, None, _AUDIT_CODE, receipts=receipts)

    def await_relay(self) -> None:
        """Wait until the rows that are in PostgreSQL now have been relayed, because they may hold the data too."""
        clock = self._runtime.clock
        began = clock.monotonic()
        while True:
            waited_s = clock.monotonic() - began
            backlog = self._outbox.relay_backlog()
            if backlog is None or (not backlog.error and backlog.oldest.total_seconds() <= waited_s):
                return
            if backlog.error or waited_s >= _RELAY_WAIT_S:
                raise TransientError(f"events cannot be erased until a worker has caught up: {backlog_text(backlog)}")
            clock.sleep(_RELAY_POLL_S)

    def erase(self, events: Sequence[Event]) -> SettleReport:
        """Erase a page of events. Those whose data is still needed are reported as failures."""
        drains = self._store.events.drains(events)
        report = SettleReport()
        drained = defaultdict(list)
        complete = self._completely_erased(events)
        for event in events:
            if join_key(event.tenant_id, event.event_id) in complete:
                report += SettleReport(taken=1)
            elif 0 < event.seq <= drains[event.tenant_id].seq:
                drained[event.tenant_id].append(event)
            else:
                report += _refused(event, _UNDRAINED)
        for tenant_id, own in drained.items():
            report += self._erase_or_split(self._store.tenant(tenant_id), own)
        return report

    def _completely_erased(self, events: Sequence[Event]) -> set[str]:
        """Return their keys. A backfill that had read an event before its erasure may have added a launch since."""
        keys = {join_key(event.tenant_id, event.event_id) for event in events if event.erased}
        effects = self._store.events.effects(keys) if keys else ()
        return keys - {join_key(effect.tenant_id, effect.event_id) for effect in effects if not effect.is_erased}

    def _erase_or_split(self, tenant: TenantStore, events: Sequence[Event]) -> SettleReport:
        obstacle = self._try(tenant, events)
        if not obstacle:
            return SettleReport(settled=len(events))
        if len(events) == 1:
            return _refused(events[0], obstacle)
        half = len(events) // 2
        return self._erase_or_split(tenant, events[:half]) + self._erase_or_split(tenant, events[half:])

    def _try(self, tenant: TenantStore, events: Sequence[Event]) -> str:
        """Erase all of the events and return "", or return what prevents that."""
        event_ids = [event.event_id for event in events]
        work = _work_of(self._store.events, tenant.tenant_id, event_ids)
        if self._dry_run:
            return _obstacle(work)
        tenant.event_data.require_privilege()
        for _ in range(_MAX_ROUNDS):
            if obstacle := _obstacle(work) or self._erase_work(tenant, event_ids, work):
                return obstacle
            self.await_relay()
            work = _work_of(self._store.events, tenant.tenant_id, event_ids)
            if all(effect.is_erased for effect in work):
                return self._finish(tenant, events, work)
        return _CHANGING

    def _erase_work(self, tenant: TenantStore, event_ids: Sequence[str], work: Sequence[StoredEffect]) -> str:
        self._await_failure_reports(work)
        if self._receipts is not None:
            self._receipts.erase([effect.effect_id for effect in work if effect.is_erased or not effect.is_task])
        for owner, own in by_tenant(work).items():
            self._store.tenant(owner).task_data.forget_failures([effect.effect_id for effect in own])

        def write(opened: OutboxTransaction) -> None:
            tenant.event_data.erase_outcomes(event_ids, opened.transaction)
            tenant.audit.note(_AUDIT_CODE, tenant.tenant_id, self._request, opened.transaction)

        retry_transaction(tenant, self._runtime, write)
        self._tasks.erase_own_tasks(tenant)  # One of them may have carried the event through a transaction.
        tasks = [effect for effect in work if effect.is_task and not effect.is_erased]
        # Failed tasks come first, because their chords and the tasks that they have replaced wait for a retry.
        failed = [task for task in tasks if task.state == State.FAILED]
        if obstacle := self._erase_tasks(failed):
            return obstacle
        for owner, own in by_tenant(work).items():
            if abandoned := _replaced_by_failures(own):
                self._store.tenant(owner).effects.end_replaced(abandoned)
        return self._erase_tasks([task for task in tasks if task.state != State.FAILED])

    def _erase_tasks(self, tasks: Sequence[StoredEffect]) -> str:
        for page in _pages(tasks):
            current = self._store.events.tasks([task.effect_id for task in page])
            for effect_id, reason in self._tasks.change(current).failures.items():
                return f"{effect_label(effect_id)} has its data, and {reason}"
        return ""

    def _await_failure_reports(self, work: Sequence[StoredEffect]) -> None:
        self._outbox.flush_meters()
        failed_at = [
            one.updated_at for one in work if one.updated_at and (one.last_error or one.attempts or one.retries)
        ]
        if not failed_at:
            return
        remaining = max(failed_at) + _REPORTING - self._store.maintenance.now()
        if remaining > timedelta(0) and any(worker.alive for worker in self._store.workers.all()):
            self._runtime.clock.sleep(min(remaining, _REPORTING).total_seconds())

    def _finish(self, tenant: TenantStore, events: Sequence[Event], work: Sequence[StoredEffect]) -> str:
        relay_tenant(tenant, self._runtime)  # A staged duplicate has the same data.
        for owner, own in by_tenant(work).items():
            store = self._store.tenant(owner)
            keyed = [effect.effect_id for effect in own if effect.ordering_key]
            while keyed and store.effects.unblock(keyed).more:
                pass
            if not store.event_data.erase_keys(keyed):
                return _CHANGING
            if not store.event_data.erase_chunks([event.event_id for event in events], own):
                return _NEW_CHUNK
        retry_transaction(tenant, self._runtime, lambda opened: tenant.event_data.erase(events, opened.transaction))
        return ""


def remaining_task_warnings(outbox: TaskOperatorMethods, search: str, tenant_id: str | None) -> tuple[str, ...]:
    """Return a warning if any task has the data that was searched for, or may have it.

    A task can be stored for longer than its event, or than the batch that connects it to its event. A store error
    becomes a warning too, so that the caller still gets the report of what was erased.
    """
    try:
        page = outbox.find_tasks(search=search, tenant=tenant_id).page(limit=1)
    except OutboxError as error:
        return (f"could not check whether any task still has this data ({one_line(str(error))}); {_ERASE_TASKS}",)
    if not page.tasks and not page.stopped_early:
        return ()
    finding = "still have" if page.tasks else "may still have"
    return (f"some tasks {finding} this data; {_ERASE_TASKS}",)


def _refused(event: Event, reason: str) -> SettleReport:
    return SettleReport(failed=1, failures={join_key(event.tenant_id, event.event_id): reason})


def _pages(effects: Sequence[StoredEffect]) -> Iterator[Sequence[StoredEffect]]:
    for start in range(0, len(effects), _TASKS_PER_WRITE):
        yield effects[start : start + _TASKS_PER_WRITE]


def _obstacle(work: Sequence[StoredEffect]) -> str:
    """Return why this work must keep its data, or ""."""
    for effect in work:
        label = f"{effect.name or effect.kind} ({effect.task_id if effect.is_task else effect.effect_id})"
        if effect.is_unfinished and is_built_in(effect.name):
            return f"{label} is unfinished; let a worker run it"
        if effect.is_unfinished:
            return f"{label} is unfinished; wait for it, or end it with `outbox tasks cancel` or `terminate`"
        if effect.state == State.FAILED and (effect.merged_calls or is_batch_source(effect.source)):
            return f"{label} has failed, and also does the work of other events or calls; retry or cancel it"
    return ""


def _replaced_by_failures(work: Sequence[StoredEffect]) -> list[str]:
    """Return the ids of one tenant's replaced tasks whose canvas cannot finish once its failed tasks are discarded."""
    continued = [task for task in work if task.is_continued]
    failed = {task.task_id for task in work if task.is_task and task.has_failed}
    while more := {task.task_id for task in continued if failed.intersection(task.replaced_by)} - failed:
        failed |= more
    return [task.task_id for task in continued if task.task_id in failed]


def _work_of(search: EventSearch, tenant_id: str, event_ids: Sequence[str]) -> list[StoredEffect]:
    """Return the effects of events, their tasks, and everything that those have called."""
    keys = [join_key(tenant_id, event_id) for event_id in event_ids]
    found = [*search.effects(keys), *search.subscribed_tasks(tenant_id, event_ids), *search.called_tasks(keys)]
    work: dict[str, StoredEffect] = {}
    followed: set[str] = set()
    while new := {effect.effect_id: effect for effect in found if effect.effect_id not in work}:
        work |= new
        found = []
        for owner, own in by_tenant(new.values()).items():
            for page in _pages(own):
                batches = {source for effect in page for source in _batch_sources(effect)} - followed
                roots = {root for effect in page for root in _root_ids(effect) if task_key(owner, root) not in followed}
                followed |= batches | {task_key(owner, root) for root in roots}
                found += search.called_tasks(batches)
                # A debounced task stays in its first caller's workflow, but its source says whose data it has.
                found += [task for task in search.descendants(owner, roots) if not task.source]
    return list(work.values())


def _batch_sources(effect: StoredEffect) -> list[str]:
    if not effect.batch_size:
        return []
    claim_ids = [effect.claim_id, *(entry.claim_id for entry in effect.history)]
    return [batch_source(effect.tenant_id, claim_id) for claim_id in claim_ids if claim_id]


def _root_ids(effect: StoredEffect) -> list[str]:
    """These lead to the calls without a source, such as those of release 0.4.0 or of an ordinary task."""
    return [effect.task_id, *(member.chord_id for member in effect.members)] if effect.is_task else []
