"""Cancel the failed tasks that still have undos, when they are revoked or pass their deadlines.

Such a task was left for an operator to retry or cancel. This makes the same write as the operator's cancellation, so
the task keeps its error. One transaction ends it and starts its undos, and a concurrent retry either precedes that or
is refused.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.model.effect import Revoked
from outbox_core.engine.model.hints import hint_tasks
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.undos import Undoing, is_undone_if_cancelled
from outbox_core.events.transaction import retry_transaction

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.runtime import TaskRuntime

REVOKED_AFTER_FAILURE = "it was cancelled with `revoke`"


def revoke_failed(
    store: Store,
    runtime: TaskRuntime,
    task_ids: Sequence[str],
    tenant_id: str | None,
    *,
    terminate: bool = False,
    without_undo: bool = False,
) -> list[Revoked]:
    """Cancel and return those of the tasks, of one tenant or of any, that have failed and left work to stop."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    by_tenant = defaultdict(list)
    for task in store.part(MongoResults).tasks(task_ids, tenant_id) if task_ids else ():
        if task.state == State.FAILED or (task.has_undo and task.state != State.DONE):
            by_tenant[task.tenant_id].append(task.task_id)
    revoked: list[Revoked] = []
    for owner, own_ids in by_tenant.items():
        tenant = store.tenant(owner)
        request = operator_request("outbox", REVOKED_AFTER_FAILURE, runtime.entropy.token())
        request = replace(request, terminate=terminate, without_undo=without_undo)
        cancelled = retry_transaction(tenant, runtime, partial(_cancel_by_id, tenant, runtime, own_ids, request))
        revoked += map(_revoked, cancelled)
        if len(cancelled) < len(own_ids):  # An operator may have retried one meanwhile.
            revoked += tenant.effects.revoke(own_ids, terminate=terminate, without_undo=without_undo)
    return revoked


def _cancel_by_id(
    tenant: Tenant, runtime: TaskRuntime, task_ids: Sequence[str], request: OperatorRequest, opened: OutboxTransaction
) -> Sequence[StoredEffect]:
    return cancel_failed(tenant, runtime, tenant.effects.relatives(task_ids, opened.transaction), request, opened)


def cancel_failed(
    tenant: Tenant,
    runtime: TaskRuntime,
    tasks: Sequence[StoredEffect],
    request: OperatorRequest,
    opened: OutboxTransaction,
) -> Sequence[StoredEffect]:
    """Cancel and return those of the tasks that have failed, and still have undos or unfinished started calls.

    They were read in `opened`.
    """
    from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects  # noqa: PLC0415

    effects = tenant.part(MongoAdministeredEffects)
    transaction = opened.transaction
    failed = [task for task in tasks if is_undone_if_cancelled(task) or _has_left_calls(task)]
    if not failed:
        return ()
    effects.discard(transaction, [task.effect_id for task in failed], request)
    cancelled = effects.relatives([task.task_id for task in failed], transaction)
    calls = Undoing(effects, runtime.entropy, transaction).after_discard(cancelled)
    if calls:
        stored = effects.enqueue(calls, transaction)
        opened.on_commit(partial(hint_tasks, runtime.hints, calls, stored.at))
    return cancelled


def _has_left_calls(task: StoredEffect) -> bool:
    is_kept = task.state == State.FAILED and not task.undone_by
    return is_kept and any(call.started_id for call in task.waiting_calls)


def _revoked(task: StoredEffect) -> Revoked:
    queue = task.queue.name
    dependents = tuple(task.dependent_tasks)
    return Revoked(task.tenant_id, task.task_id, queue, claimed=False, dependents=dependents, failed=True)
