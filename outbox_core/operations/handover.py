"""Give the events that wait for a task to the tasks that have taken over their types in a deployment."""

from __future__ import annotations

import logging
from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.effects.dead_letters import operator_request
from outbox_core.effects.flow import BACKFILL_RANK
from outbox_core.effects.matches import call_key_of
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.pauses import holds
from outbox_core.effects.repeats import REPEAT, LaunchName
from outbox_core.effects.states import State
from outbox_core.events.backfill import give_events
from outbox_core.events.backfill_launches import launch_ids_of
from outbox_core.events.deliveries import Delivery, read_deliveries
from outbox_core.events.model import Event
from outbox_core.events.moving import WHY_CANCELLED, can_move, others_allow_move, receipts_to_pass, was_handed_over
from outbox_core.events.subscriptions import failing_term, mismatch
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.operations.tasks.lookup import by_tenant, rows_by_id
from outbox_core.operations.tasks.query import TaskQuery
from outbox_core.tasks.scan import KINDS, TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.stored import StoredEffect
    from outbox_core.events.retiring import Handover
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store, TenantStore

_PAGE = 200
_BY = "outbox"
_log = logging.getLogger("outbox.subscriptions")


class Handovers:
    """The successors get an event before the former task's work is cancelled, and both writes can be repeated."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._cursors: dict[str, str] = {}
        self._incomplete: set[str] = set()
        """The tokens of the handovers that must begin again, because they have met claimed work."""

    def carry_out(self, handover: Handover) -> bool:
        """Continue for about SLICE_TIME, and return whether it has finished. May raise TransientError."""
        runtime = self._runtime
        scan = TaskScan(
            now=self._store.maintenance.now(),
            states=(TaskState.WAITING, TaskState.SCHEDULED, TaskState.RETRYING, TaskState.RUNNING),
            kinds=KINDS["all"],
            subscription=handover.sub_id,
            oldest_first=True,
        )
        query = TaskQuery(self._store, runtime, scan, None, ())
        deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
        while runtime.clock.monotonic() < deadline:
            page = query.page(after=self._cursors.pop(handover.token, ""), limit=_PAGE)
            waiting = rows_by_id(self._store, [task.effect_id for task in page.tasks])
            for tenant_id, rows in by_tenant(waiting).items():
                if not self._hand_over(handover, self._store.tenant(tenant_id), rows):
                    self._incomplete.add(handover.token)
            if not page.next_after:
                is_complete = handover.token not in self._incomplete
                self._incomplete.discard(handover.token)
                return is_complete
            self._cursors[handover.token] = page.next_after
        return False

    def _hand_over(self, handover: Handover, tenant: TenantStore, rows: Sequence[StoredEffect]) -> bool:
        """Returns False if some work is claimed, as that of a killed worker is until its lease expires."""
        enabled = tenant.subscriptions.enabled()
        subscriptions = {one.sub_id: one for one in enabled if one.declared}
        is_replaced = any(one.sub_id == handover.sub_id and not one.declared for one in enabled)
        is_paused = holds(tenant.subscriptions.pauses(), handover.sub_id, handover.sub_id)
        if is_paused or is_replaced:
            return True
        stored = tenant.log.get({row.origin_event_id for row in rows})
        readable = {event_id: event for event_id, event in stored.items() if isinstance(event, Event)}
        with_event = [row for row in rows if row.origin_event_id in readable]
        movable = [row for row in with_event if can_move(row, readable[row.origin_event_id], handover)]
        candidates = {row.origin_event_id: readable[row.origin_event_id] for row in movable}
        others = _other_deliveries(handover, tenant, candidates)
        movable = [row for row in movable if others_allow_move(row, others[row.origin_event_id])]
        movable_ids = {row.origin_event_id for row in movable}
        events = [event for event in readable.values() if event.event_id in movable_ids]
        other_work = [one.work for event_id in movable_ids for one in others[event_id] if one.work]
        claimed_ids = {row.origin_event_id for row in (*movable, *other_work) if row.state == State.CLAIMED}
        free = [event for event in events if event.event_id not in claimed_ids]
        taken_ids: set[str] = set()
        backfilled_ids = {row.origin_event_id for row in movable if row.rank == BACKFILL_RANK}
        receipts = _receipts_by_event(handover, movable, readable)
        for successor in handover.successors:
            taken = [event for event in free if mismatch(successor, event.attributes) is None]
            if taken and successor.sub_id in subscriptions:
                # First, because the events that return are older than those that the successor has never had.
                self._undo_cancellations(tenant, successor.sub_id, taken, receipts)
                self._give_repeats(tenant, subscriptions[successor.sub_id], taken, movable, receipts)
                give_events(tenant, self._runtime, subscriptions[successor.sub_id], taken, backfilled_ids, receipts)
                taken_ids.update(event.event_id for event in taken)
                _log.info("task %s takes over %d events of task %s", successor.sub_id, len(taken), handover.sub_id)
        moved = [row for row in movable if row.origin_event_id in taken_ids] if handover.cancels else []
        return self._cancel(tenant, moved) == len(moved) and len(free) == len(events)

    def _give_repeats(
        self,
        tenant: TenantStore,
        successor: Subscription,
        events: Sequence[Event],
        rows: Sequence[StoredEffect],
        receipts: Mapping[str, str],
    ) -> None:
        """An event that an operator has asked for again reaches the successor even if it was delivered there before."""
        by_id = {event.event_id: event for event in events}
        by_repeat: dict[str, dict[str, Event]] = defaultdict(dict)
        for row in rows:
            if event := by_id.get(row.origin_event_id):
                name = LaunchName(row.name, row.trace_entry(REPEAT))
                if repeat := name.before_drops(event.backfilled_launches).repeat:
                    by_repeat[repeat][event.event_id] = event
        for repeat in sorted(by_repeat):
            give_events(tenant, self._runtime, successor, by_repeat[repeat].values(), receipts=receipts, repeat=repeat)

    def _undo_cancellations(
        self, tenant: TenantStore, sub_id: str, events: Sequence[Event], receipts: Mapping[str, str]
    ) -> None:
        """After a rollback, events return to a task whose work for them an earlier handover has cancelled."""
        launch_ids = [launch_id for event in events for launch_id in launch_ids_of(event, sub_id)]
        call_ids = [call_key_of(tenant.tenant_id, launch_id) for launch_id in launch_ids]
        stored = tenant.effects.stored([*launch_ids, *call_ids])
        cancelled = {effect_id: work.origin_event_id for effect_id, work in stored.items() if was_handed_over(work)}
        if not cancelled:
            return
        inherited = {effect_id: receipts[event_id] for effect_id, event_id in cancelled.items() if event_id in receipts}
        cause = TransitionValues(by=_BY, why="the task subscribes to its event again")
        with tenant.transactions.begin() as transaction:
            tenant.effects.rerun(transaction, list(cancelled), (), cause, inherited)
            transaction.commit()

    def _cancel(self, tenant: TenantStore, rows: Sequence[StoredEffect]) -> int:
        request = operator_request(_BY, WHY_CANCELLED, self._runtime.entropy.token())
        changer = TaskChanger(self._store, self._runtime, TaskAction.CANCEL, request)
        return changer.cancel_unless_joined(tenant, rows)


def _receipts_by_event(handover: Handover, rows: Sequence[StoredEffect], events: Mapping[str, Event]) -> dict[str, str]:
    receipts = {}
    for row in rows:
        if effect_id := receipts_to_pass(row, events[row.origin_event_id], handover):
            receipts[row.origin_event_id] = effect_id
    return receipts


def _other_deliveries(
    handover: Handover, tenant: TenantStore, events: Mapping[str, Event]
) -> dict[str, list[Delivery]]:
    """Return each event's deliveries to the other tasks that no longer subscribe to it."""
    found: dict[str, list[Delivery]] = {event_id: [] for event_id in events}
    for sub_id, match in handover.also_given_up:
        if matching := [event for event in events.values() if failing_term(match, event.attributes) is None]:
            deliveries = read_deliveries(tenant, sub_id, matching, ())
            for event in matching:
                found[event.event_id] += deliveries[event.seq]
    return found
