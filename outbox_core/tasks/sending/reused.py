"""Find the calls that were dropped because a task with another name or other arguments has their id."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import is_built_in, task_key
from outbox_core.common.reused_ids import ReusedId
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.sending.same_arguments import has_first_arguments, has_other_arguments, has_other_schema

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.checks import Checks
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.store import Store, TenantStore
    from outbox_core.tasks.sending.same_arguments import Decode


def reused_task_ids(
    store: Store, checks: Checks, calls: Sequence[NewTask], within: object, decode: Decode | None = None
) -> list[ReusedId]:
    """Return the dropped calls whose ids belong to other tasks, and report those that have other arguments.

    Without calls, nothing is read. `decode` is needed to compare arguments that are not JSON.
    """
    dropped = [call for call in calls if not is_built_in(call.bot_id)]
    stored = {}
    for tenant_id in {call.tenant_id for call in dropped}:
        task_ids = [call.task_id for call in dropped if call.tenant_id == tenant_id]
        for task in read_duplicates(store.tenant(tenant_id), task_ids, within, with_message=True):
            stored[task.effect_id] = task
    pairs = ((call, stored.get(task_key(call.tenant_id, call.task_id))) for call in dropped)
    return [reused for call, task in pairs if task and (reused := compare_duplicate(store, checks, call, task, decode))]


def compare_duplicate(
    store: Store, checks: Checks, call: NewTask, stored: StoredEffect, decode: Decode | None
) -> ReusedId | None:
    """Return the reused id if a dropped call and the stored one differ in task or schema. Report other arguments."""
    if stored.is_replacement or is_built_in(stored.name):  # It has taken over the id from an unknown call.
        return None
    if stored.name != call.bot_id:
        return ReusedId("task", call.task_id, call.bot_id, stored.name)
    name = call.bot_id
    if has_other_schema(call, stored.message):
        return ReusedId("task", call.task_id, name, name, is_in_other_schema=True)
    is_compared = has_first_arguments(stored) and not checks.allows(Check.DUPLICATE_DIFFERS, name)
    if is_compared and has_other_arguments(store, call, stored.message, decode):
        detail = f"task {name}: a call has the task_id of one with other arguments"
        checks.report(Check.DUPLICATE_DIFFERS, name, detail, example=call.task_id)
    return None


def read_duplicates(
    store: TenantStore, task_ids: Sequence[str], within: object, *, with_message: bool = False
) -> Sequence[StoredEffect]:
    """Read tasks as `within` sees them, which is an OutboxTransaction, a session or None."""
    if within is None:
        return store.effects.relatives(task_ids, with_message=with_message)
    if isinstance(within, OutboxTransaction):
        return store.effects.relatives(task_ids, within.transaction, with_message=with_message)
    with store.transactions.adopt(within) as transaction:
        return store.effects.relatives(task_ids, transaction, with_message=with_message)
