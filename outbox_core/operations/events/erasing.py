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

from outbox_core.common.ids import effect_label, join_key, task_key
from outbox_core.common.pages import pages_of
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.states import State
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import OutboxError
from outbox_core.events.staged_events import relay_tenant
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.erasing.leftovers import Leftovers
from outbox_core.operations.erasing.searching import CountingSearch
from outbox_core.operations.erasing.work import TASKS_PER_WRITE, batch_sources, end_abandoned, obstacle_in
from outbox_core.operations.events.store.erasing import MongoEventData
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.tasks.data import DataChanger
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.query import TaskQuery
from outbox_core.operations.tasks.store.moving import MongoTenantTasks
from outbox_core.tasks.display import one_line
from outbox_core.tasks.scan import KINDS, TaskScan
from outbox_core.tasks.states import TaskState
from outbox_core.telemetry.stored_meters import FLUSH_S

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Event
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.erasing.postgres import PostgresAccess
    from outbox_core.operations.tasks.api import TaskOperatorMethods

_AUDIT_CODE = "events:erased"
_MAX_ROUNDS = 3
_REPORTING = timedelta(seconds=FLUSH_S + 2)
"""A worker adds a failure to the recent activity within this time."""

_UNDRAINED = "no worker has matched it yet; start a worker, or resume its tenant"
_CHANGING = "its work is still changing; run the command again"
_NEW_CHUNK = "a large argument may be a copy of it, but is too new to delete; run the command again in five minutes"
_REASON = "some of these events have a text in their field `reason`, which is not erased"
_ERASE_TASKS = "use the same --search with `outbox tasks list` to see the tasks, and `outbox tasks erase` to erase them"


class EventEraser:
    """Erases events for one request. Each tenant gets one audit record. Every method may raise TransientError."""

    def __init__(
        self, outbox: OperatorMethods, request: OperatorRequest, postgres: PostgresAccess, *, dry_run: bool
    ) -> None:
        self._postgres = postgres
        self._outbox = outbox
        self._store = outbox.store
        self._runtime = outbox.runtime
        self._request = request
        self._dry_run = dry_run
        self._tasks = DataChanger(outbox.store, outbox.runtime, request, None, _AUDIT_CODE, receipts=postgres.receipts)
        self.leftovers = Leftovers(outbox.store, postgres.notes)
        self._counted: set[str] = set()
        """The events that a dry run would erase, and that work has published."""

    def erase(self, events: Sequence[Event]) -> SettleReport:
        """Erase a page of events. Those whose data is still needed are reported as failures."""
        drains = self._store.part(MongoEventSearch).drains(events)
        report = SettleReport()
        drained = defaultdict(list)
        complete = self._completely_erased(events)
        if complete:
            self._note_erased([event for event in events if event.erased], ())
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

    def finish(self, report: SettleReport) -> SettleReport:
        """Add what remains to the report."""
        self._tasks.results.await_workers()
        return self.leftovers.added_to(report, self._tasks.results.remaining())

    def _note_erased(self, events: Sequence[Event], work: Sequence[StoredEffect]) -> None:
        by_key = {join_key(event.tenant_id, event.event_id): event for event in events}
        if self._dry_run:
            self._counted.update(key for key, event in by_key.items() if event.trace)
        self.leftovers.add_outputs(work, [*by_key, *self._store.part(MongoEventSearch).batches(by_key)])
        for key in (*by_key, *self._counted.intersection(self.leftovers.events)):
            self.leftovers.remove(key)
        if any(event.attributes.reason for event in events):
            self.leftovers.notes.append(_REASON)

    def _completely_erased(self, events: Sequence[Event]) -> set[str]:
        """Return their keys. A backfill that had read an event before its erasure may have added a launch since."""
        keys = {join_key(event.tenant_id, event.event_id) for event in events if event.erased}
        effects = self._store.part(MongoEventSearch).effects(keys) if keys else ()
        return keys - {join_key(effect.tenant_id, effect.event_id) for effect in effects if not effect.is_erased}

    def _erase_or_split(self, tenant: Tenant, events: Sequence[Event]) -> SettleReport:
        obstacle = self._try(tenant, events)
        if not obstacle:
            return SettleReport(settled=len(events))
        if len(events) == 1:
            return _refused(events[0], obstacle)
        half = len(events) // 2
        return self._erase_or_split(tenant, events[:half]) + self._erase_or_split(tenant, events[half:])

    def _try(self, tenant: Tenant, events: Sequence[Event]) -> str:
        """Erase all of the events and return "", or return what prevents that."""
        event_ids = [event.event_id for event in events]
        work = _work_of(self._store.part(MongoEventSearch), tenant.tenant_id, event_ids)
        if self._dry_run:
            if not (obstacle := obstacle_in(work)):
                self._note_erased(events, work)
            return obstacle
        tenant.part(MongoEventData).require_privilege()
        for _ in range(_MAX_ROUNDS):
            if obstacle := obstacle_in(work) or self._erase_work(tenant, event_ids, work):
                return obstacle
            self._postgres.require_relayed("events")
            work = _work_of(self._store.part(MongoEventSearch), tenant.tenant_id, event_ids)
            if all(effect.is_erased for effect in work):
                return self._finish(tenant, events, work)
        return _CHANGING

    def _erase_work(self, tenant: Tenant, event_ids: Sequence[str], work: Sequence[StoredEffect]) -> str:
        self._await_failure_reports(work)
        self._tasks.erase_copies([effect for effect in work if effect.is_erased or not effect.is_task])
        for owner, own in by_tenant(work).items():
            self._store.tenant(owner).part(MongoTenantTasks).forget_failures([effect.effect_id for effect in own])

        def write(opened: OutboxTransaction) -> None:
            tenant.part(MongoEventData).erase_outcomes(event_ids, opened.transaction)
            tenant.part(MongoAuditLog).note(_AUDIT_CODE, tenant.tenant_id, self._request, opened.transaction)

        retry_transaction(tenant, self._runtime, write)
        self._tasks.erase_own_tasks(tenant)  # One of them may have carried the event through a transaction.
        tasks = [effect for effect in work if effect.is_task and not effect.is_erased]
        # Failed tasks come first, because their chords and the tasks that they have replaced wait for a retry.
        failed = [task for task in tasks if task.state == State.FAILED]
        if obstacle := self._erase_tasks(failed):
            return obstacle
        end_abandoned(self._store, work)
        return self._erase_tasks([task for task in tasks if task.state != State.FAILED])

    def _erase_tasks(self, tasks: Sequence[StoredEffect]) -> str:
        for page in pages_of(tasks, TASKS_PER_WRITE):
            current = self._store.part(MongoEventSearch).tasks([task.effect_id for task in page])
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

    def _finish(self, tenant: Tenant, events: Sequence[Event], work: Sequence[StoredEffect]) -> str:
        relay_tenant(tenant, self._runtime)  # A staged duplicate has the same data.
        for owner, own in by_tenant(work).items():
            store = self._store.tenant(owner)
            keyed = [effect.effect_id for effect in own if effect.ordering_key]
            while keyed and store.effects.unblock(keyed).more:
                pass
            if not store.part(MongoEventData).erase_keys(keyed):
                return _CHANGING
            if not store.part(MongoEventData).erase_chunks([event.event_id for event in events], own):
                return _NEW_CHUNK
        retry_transaction(
            tenant, self._runtime, lambda opened: tenant.part(MongoEventData).erase(events, opened.transaction)
        )
        self._note_erased(events, work)
        return ""


def note_searched_tasks(outbox: TaskOperatorMethods, leftovers: Leftovers, search: str, tenant_id: str | None) -> None:
    """List the tasks that may still have the data that was searched for, as far as one page finds them.

    A task can be stored for longer than its event. A store error becomes a note, so the caller still gets a report.
    """
    words = CountingSearch(search, leftovers)
    try:
        scan = TaskScan(
            now=outbox.store.maintenance.estimated_now(),
            states=tuple(TaskState),
            kinds=KINDS["task"],
            tenant_id=tenant_id,
            patterns=words.patterns,
            with_outputs=True,
        )
        page = TaskQuery(outbox.store, outbox.runtime, scan, words, ()).page()
        words.check_other_copies(outbox.store.part(MongoEventSearch), tenant_id)
    except OutboxError as error:
        reason = one_line(str(error))
        leftovers.notes.append(f"could not check whether any task still has this data ({reason}); {_ERASE_TASKS}")
        return
    leftovers.tasks |= {task.effect_id: f"{task.name} has this data in its arguments" for task in page.tasks}
    if page.tasks or page.stopped_early:
        finding = "still have" if page.tasks else "may still have"
        leftovers.notes.append(f"some tasks {finding} this data; {_ERASE_TASKS}")


def _refused(event: Event, reason: str) -> SettleReport:
    return SettleReport(failed=1, failures={join_key(event.tenant_id, event.event_id): reason})


def _work_of(search: MongoEventSearch, tenant_id: str, event_ids: Sequence[str]) -> list[StoredEffect]:
    """Return the effects of events, their tasks, and everything that those have called."""
    keys = [join_key(tenant_id, event_id) for event_id in event_ids]
    sources = [*keys, *search.batches(keys)]
    found = [*search.effects(keys), *search.subscribed_tasks(tenant_id, event_ids), *search.called_tasks(sources)]
    work: dict[str, StoredEffect] = {}
    followed = set(sources)
    while new := {effect.effect_id: effect for effect in found if effect.effect_id not in work}:
        work |= new
        found = []
        for owner, own in by_tenant(new.values()).items():
            for page in pages_of(own, TASKS_PER_WRITE):
                batches = {source for effect in page for source in batch_sources(effect)} - followed
                roots = {root for effect in page for root in _root_ids(effect) if task_key(owner, root) not in followed}
                followed |= batches | {task_key(owner, root) for root in roots}
                found += search.called_tasks(batches)
                # A debounced task can be in its first caller's workflow, but its source says whose data it has.
                found += [task for task in search.descendants(owner, roots) if not task.source]
    return list(work.values())


def _root_ids(effect: StoredEffect) -> list[str]:
    """Return the ids that lead to the calls which were stored without a source, such as those of an ordinary task."""
    return [effect.task_id, *(member.chord_id for member in effect.members)] if effect.is_task else []
