"""Find the calls that were dropped because a task of another name has their id."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in, task_key
from outbox_core.common.reused_ids import ReusedId
from outbox_core.events.transaction import OutboxTransaction

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.store import Store, TenantStore


def reused_task_ids(
    store: Store, calls: Sequence[NewTask], duplicates: Collection[str], within: object
) -> list[ReusedId]:
    """Compare the calls whose ids were stored already with the stored tasks. Without such calls, nothing is read."""
    dropped = [call for call in calls if call.task_id in duplicates and not is_built_in(call.bot_id)]
    names = {}
    for tenant_id in {call.tenant_id for call in dropped}:
        task_ids = [call.task_id for call in dropped if call.tenant_id == tenant_id]
        for task in read_duplicates(store.tenant(tenant_id), task_ids, within):
            # A replacement or one of the outbox's own tasks has taken over the id from a task of unknown name.
            if not (task.is_replacement or is_built_in(task.name)):
                names[task.effect_id] = task.name
    pairs = ((call, names.get(task_key(call.tenant_id, call.task_id), call.bot_id)) for call in dropped)
    return [ReusedId("task", call.task_id, call.bot_id, name) for call, name in pairs if name != call.bot_id]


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
