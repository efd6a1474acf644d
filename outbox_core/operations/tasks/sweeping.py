"""Terminate the calls whose deadlines have passed, and start the undos of calls that have ended without them.

A call is terminated as by an operator, so it ends even if it is paused or its queue has no worker. Each transaction
reads its tasks again. It therefore leaves alone a task that has meanwhile ended, or been run again with a new deadline,
and several workers can sweep at once. A crash leaves the tasks to be found again.

A late call that has failed and still has undos is cancelled instead, which starts them.
"""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import effect_label
from outbox_core.engine.model.deadlines import DEADLINE_PASSED
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.workflows.store.undos import Undoing, is_undo_due
from outbox_core.errors import ContentionError, OutboxError, UnreachableError
from outbox_core.events.transaction import open_transaction
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger, consumed_queue
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.tasks.revoking.failed import cancel_failed
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.subscriptions.runtime import Runtime

    _Change = Callable[[Tenant, Sequence[str]], None]

PAGE = 100
"""The most tasks of each kind that one sweep changes."""

_log = logging.getLogger("outbox.repair")


def sweep_tasks(store: Store, runtime: Runtime, *, is_indexed: bool = True) -> int:
    """Deal with one page of the tasks of each kind, and return their number. Raises TransientError.

    Until the schema step `deadlines` `is_indexed`, only unfinished tasks are searched for deadlines, and undos wait.
    """
    now = store.maintenance.estimated_now()
    late = store.maintenance.past_deadline(now, PAGE, is_indexed=is_indexed)
    count = _change_all(store, runtime, late, partial(_terminate, store, runtime, now))
    if is_indexed:
        missed = store.maintenance.missed_undos(PAGE)
        count += _change_all(store, runtime, missed, partial(_start_undos, store, runtime))
    return count


def _change_all(store: Store, runtime: Runtime, tasks: Sequence[StoredEffect], change: _Change) -> int:
    groups = by_tenant(tasks).items()
    return sum(_change(runtime, store.tenant(one), [task.effect_id for task in own], change) for one, own in groups)


def _change(runtime: Runtime, tenant: Tenant, effect_ids: Sequence[str], change: _Change) -> int:
    """Change tasks together or, if that fails, in halves, so that a locked or damaged one delays no other."""
    try:
        change(tenant, effect_ids)
    except UnreachableError:
        raise
    except OutboxError as error:
        if middle := len(effect_ids) // 2:
            return sum(_change(runtime, tenant, half, change) for half in (effect_ids[:middle], effect_ids[middle:]))
        is_expected = isinstance(error, ContentionError)
        if not is_expected and runtime.log_throttle.is_time("sweeping tasks", runtime.clock.monotonic()):
            _log.warning(
                "%s could not be cancelled or undone, and is tried again: %s", effect_label(effect_ids[0]), error
            )
        return 0
    return len(effect_ids)


def _terminate(store: Store, runtime: Runtime, now: datetime, tenant: Tenant, effect_ids: Sequence[str]) -> None:
    request = operator_request("outbox", DEADLINE_PASSED, runtime.entropy.token())
    with open_transaction(tenant, runtime) as opened:
        tasks = tenant.part(MongoAdministeredEffects).stored(effect_ids, opened.transaction).values()
        late = [task for task in tasks if task.deadline_at is not None and task.deadline_at <= now]
        if unfinished := [task for task in late if task.is_unfinished or task.is_continued]:
            changer = TaskChanger(store, runtime, TaskAction.TERMINATE, replace(request, at_deadline=True))
            changer.cancel_in(opened, tenant, unfinished)
        cancel_failed(tenant, runtime, late, replace(request, terminate=True), opened)
        opened.commit()
    store.maintenance.forget_deadlines(tenant.tenant_id, effect_ids, now)


def _start_undos(store: Store, runtime: Runtime, tenant: Tenant, effect_ids: Sequence[str]) -> None:
    workers = store.workers.all()
    with open_transaction(tenant, runtime) as opened:
        tasks = tenant.part(MongoAdministeredEffects).stored(effect_ids, opened.transaction).values()
        undoing = Undoing(tenant.effects, runtime.entropy, opened.transaction)
        due = {task.effect_id: task for task in tasks if is_undo_due(task) and not task.is_erased}
        calls = [call for task in due.values() for call in undoing.start(task, consumed_queue(task, workers))]
        if calls:
            tenant.effects.enqueue(calls, opened.transaction)
        opened.commit()
    for queue in {call.queue for call in calls}:
        hint_queue(runtime.hints, tenant.tenant_id, queue)
    if others := [task for task in tasks if task.effect_id not in due]:
        store.maintenance.mark_undo_checked(tenant.tenant_id, others)
