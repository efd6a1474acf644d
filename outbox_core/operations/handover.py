"""Give the events that wait for a task to the tasks that have taken over their types in a deployment."""

from __future__ import annotations

import logging
from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.matches import call_key_of
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import State
from outbox_core.engine.pauses.scopes import holds
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import mismatch
from outbox_core.events.transaction import run_in_transaction
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.operations.tasks.lookup import by_tenant, rows_by_id
from outbox_core.operations.tasks.query import TaskQuery
from outbox_core.subscriptions.backfill import give_events, launch_ids_of
from outbox_core.subscriptions.deliveries import Delivery, read_deliveries
from outbox_core.subscriptions.moving import (
    WHY_CANCELLED,
    Move,
    can_move,
    can_pass_receipts,
    successors_for,
    was_handed_over,
    with_others,
)
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.scan import KINDS, TaskScan
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.retiring import Handover
    from outbox_core.subscriptions.runtime import Runtime

_PAGE = 200
_BY = "outbox"
_log = logging.getLogger("outbox.subscriptions")


class Handovers:
    """One transaction cancels an event's former work and gives it to the successors, so that only one side can run."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._cursors: dict[str, str] = {}
        self._incomplete: set[str] = set()
        """The tokens of the handovers that must begin again, because they have met claimed work."""
        self._reported: set[str] = set()
        """The tasks whose staying calls have been reported. A handover is repeated many times."""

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

    def _hand_over(self, handover: Handover, tenant: Tenant, rows: Sequence[StoredEffect]) -> bool:
        """Returns False if some work is claimed, as that of a killed worker is until its lease expires."""
        enabled = tenant.part(MongoSubscriptions).enabled()
        declared = {one.sub_id: one for one in enabled if one.declared}
        pauses = tenant.pauses()

        def is_held(sub_id: str) -> bool:
            is_replaced = any(one.sub_id == sub_id and not one.declared for one in enabled)
            return is_replaced or holds(pauses, sub_id, sub_id)

        if is_held(handover.sub_id):
            return True
        others = [replace(one, cancels=False) if is_held(one.sub_id) else one for one in handover.others]
        candidates = [
            move
            for move in _candidates(handover, tenant, rows)
            if any(one.sub_id in declared for one in successors_for(move.event, handover))
        ]
        moves = self._without_repeated_writes(replace(handover, others=others), tenant, candidates)
        write = partial(self._move, handover, tenant, declared, moves)
        moved = run_in_transaction(tenant, self._runtime, write, is_own=True) if moves else 0
        if moved:
            names = ", ".join(one.sub_id for one in handover.successors)
            _log.info("task %s takes over %d events of task %s", names, moved, handover.sub_id)
        return moved == len(moves)

    def _without_repeated_writes(self, handover: Handover, tenant: Tenant, moves: Sequence[Move]) -> list[Move]:
        """Return the moves after which no `run_once` write is made again, and report the work that must stay."""
        events = [move.event for move in moves]
        of_others: dict[int, list[tuple[Handover, Delivery]]] = defaultdict(list)
        for other in handover.others:
            given_up = [event for event in events if successors_for(event, other) and not other.stays(event)]
            for seq, delivery in _deliveries(tenant, other.sub_id, given_up):
                of_others[seq].append((other, delivery))
        of_successors = defaultdict(list)
        for successor in handover.successors:
            begun = [move.event for move in moves if move.has_begun and _takes(successor, move)]
            for seq, delivery in _deliveries(tenant, successor.sub_id, begun):
                of_successors[seq].append(delivery)

        safe = []
        for move in moves:
            keeps_receipts = not move.has_begun or can_pass_receipts(move, handover, of_successors[move.event.seq])
            if keeps_receipts and (whole := with_others(move, handover, of_others[move.event.seq])):
                safe.append(whole)
            elif handover.sub_id not in self._reported:
                self._reported.add(handover.sub_id)
                detail = f"A call of {handover.sub_id} stays with its task, because a successor could repeat its writes"
                example = move.work[0].task_id
                self._runtime.checks.report(Check.SUBSCRIBERS_OVERLAP, handover.sub_id, detail, example=example)
        return safe

    def _move(
        self,
        handover: Handover,
        tenant: Tenant,
        declared: Mapping[str, Subscription],
        moves: Sequence[Move],
        opened: OutboxTransaction,
    ) -> int:
        """Move the events whose work still waits as it was read, and return their number."""
        ready = _ready(opened, tenant, moves)
        if handover.cancels:
            request = operator_request(_BY, WHY_CANCELLED, self._runtime.entropy.token())
            changer = TaskChanger(self._store, self._runtime, TaskAction.CANCEL, request)
            changer.cancel_in(opened, tenant, [one for move in ready for one in move.work])
        for successor in handover.successors:
            taken = [move for move in ready if _takes(successor, move)]
            if taken and successor.sub_id in declared:
                self._give(opened, tenant, declared[successor.sub_id], taken)
        return len(ready)

    def _give(self, opened: OutboxTransaction, tenant: Tenant, successor: Subscription, moves: Sequence[Move]) -> None:
        """Give events to a successor. One that an operator has asked for again is given even if it was before."""
        receipts = {move.event.event_id: move.receipts for move in moves if move.has_begun}
        backfilled_ids = {one.origin_event_id for move in moves for one in move.work if one.rank == BACKFILL_RANK}
        returned_ids = _undo_cancellations(opened, tenant, successor.sub_id, [move.event for move in moves], receipts)
        by_repeat = defaultdict(list)
        for move in moves:
            if move.event.event_id not in returned_ids:
                by_repeat[move.repeat].append(move.event)
        for repeat, events in sorted(by_repeat.items()):
            give_events(tenant, self._runtime, successor, events, backfilled_ids, receipts, repeat, opened)


def _candidates(handover: Handover, tenant: Tenant, rows: Sequence[StoredEffect]) -> list[Move]:
    """Return the events whose work the successors can replace, if its receipts allow that."""
    # A worker can store and run a call before it has ended the call's match.
    calls = tenant.part(MongoAdministeredEffects).stored([row.call_key for row in rows if row.is_match])
    all_work = {one.effect_id: one for one in (*calls.values(), *rows) if not was_handed_over(one)}
    by_event = defaultdict(list)
    for work in all_work.values():
        by_event[work.origin_event_id].append(work)
    events = [event for event in tenant.part(MongoEventLog).get(by_event.keys()).values() if isinstance(event, Event)]
    moves = [Move(event, by_event[event.event_id]) for event in events]
    return [move for move in moves if all(can_move(one, move.event, handover) for one in move.work)]


def _deliveries(tenant: Tenant, sub_id: str, events: Sequence[Event]) -> list[tuple[int, Delivery]]:
    """Return a subscription's deliveries of these events, each with its event's number."""
    by_seq = read_deliveries(tenant, sub_id, events, ()) if events else {}
    return [(seq, delivery) for seq, deliveries in by_seq.items() for delivery in deliveries]


def _takes(successor: Subscription, move: Move) -> bool:
    return mismatch(successor, move.event.attributes) is None


def _ready(opened: OutboxTransaction, tenant: Tenant, moves: Sequence[Move]) -> list[Move]:
    """Leave out the moves whose work has changed, and those that would overtake them under an ordering key."""
    all_work = [one for move in moves for one in move.work]
    current = tenant.part(MongoAdministeredEffects).stored([one.effect_id for one in all_work], opened.transaction)
    changed = [one for one in all_work if not _waits_unchanged(one, current.get(one.effect_id))]
    event_ids = {one.origin_event_id for one in changed}
    keys = {one.ordering_key for one in changed if one.ordering_key}
    event_ids |= {one.origin_event_id for one in all_work if one.ordering_key in keys}
    return [move for move in moves if move.event.event_id not in event_ids]


def _waits_unchanged(read: StoredEffect, current: StoredEffect | None) -> bool:
    """Return whether work waits, and has neither run nor been merged with another call since it was read."""
    if current is None or not current.is_unfinished or State.CLAIMED in {read.state, current.state}:
        return False
    has_run = current.claims - read.claims > current.unused_claims - read.unused_claims
    return not has_run and current.merged_calls == read.merged_calls


def _undo_cancellations(
    opened: OutboxTransaction, tenant: Tenant, sub_id: str, events: Sequence[Event], receipts: Mapping[str, str]
) -> set[str]:
    """Restore a task's work that an earlier handover has cancelled, as in a rollback. Returns the ids of its events."""
    launch_ids = [launch_id for event in events for launch_id in launch_ids_of(event, sub_id)]
    call_ids = [call_key_of(tenant.tenant_id, launch_id) for launch_id in launch_ids]
    stored = tenant.part(MongoAdministeredEffects).stored([*launch_ids, *call_ids])
    cancelled = {effect_id: work.origin_event_id for effect_id, work in stored.items() if was_handed_over(work)}
    inherited = {effect_id: receipts[event_id] for effect_id, event_id in cancelled.items() if event_id in receipts}
    cause = TransitionValues(by=_BY, why="the task subscribes to its event again")
    tenant.effects.rerun(opened.transaction, list(cancelled), (), cause, inherited)
    return set(cancelled.values())
