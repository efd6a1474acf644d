"""Find and keep the calls that were dropped because a task with another name or other arguments has their id."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import fitting_id, is_built_in, join_key, task_key
from outbox_core.common.limits import MAX_EVENT_ID_CHARS
from outbox_core.common.reused_ids import ReusedId, keeps_dropped
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.sending.same_arguments import arguments_digest, has_other_schema, is_other_call
from outbox_core.tasks.sending.watches import dropped_error, note_written

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager

    from outbox_core.common.checks import Checks
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.tasks.sending.same_arguments import Decode


def reused_task_ids(
    store: Store, checks: Checks, calls: Sequence[NewTask], within: object, decode: Decode | None = None
) -> list[ReusedId]:
    """Return the dropped calls whose ids belong to other tasks, and keep those that have other arguments.

    Without calls, nothing is read. `decode` is needed to compare arguments that are not JSON.
    """
    dropped = [call for call in calls if not is_built_in(call.bot_id)]
    stored = {}
    for tenant_id in {call.tenant_id for call in dropped}:
        task_ids = [call.task_id for call in dropped if call.tenant_id == tenant_id]
        for task in read_duplicates(store.tenant(tenant_id), task_ids, within, with_message=True):
            stored[task.effect_id] = task
    pairs = ((call, stored.get(task_key(call.tenant_id, call.task_id))) for call in dropped)
    compared = (compare_duplicate(store, checks, call, task, within, decode) for call, task in pairs if task)
    return list(filter(None, compared))


def compare_duplicate(
    store: Store, checks: Checks, call: NewTask, stored: StoredEffect, within: object, decode: Decode | None
) -> ReusedId | None:
    """Return the reused id if a dropped call and the stored one differ in task or schema.

    If they differ in their arguments, the call is kept as a failed one, and its result raises.
    """
    name = call.bot_id
    if not stored.is_replacement:  # Otherwise it has taken over the id from a call of an unknown task.
        if is_built_in(stored.name):
            return None
        if stored.name != name:
            return ReusedId("task", call.task_id, name, stored.name)
        if has_other_schema(call, stored.message):
            return ReusedId("task", call.task_id, name, name, is_in_other_schema=True)
    if checks.allows(Check.DUPLICATE_DIFFERS, name) or not is_other_call(store, call, stored, decode):
        return None
    detail = f"task {name}: a call has the task_id of one with other arguments"
    checks.report(Check.DUPLICATE_DIFFERS, name, detail, example=call.task_id)
    error = dropped_error(call)
    if keeps_dropped.get():
        kept = _as_failed(call)
        tenant = store.tenant(call.tenant_id)
        with _joining(tenant, within) as transaction:
            tenant.effects.enqueue([kept], transaction, in_application=True, marks=False)
        error += f", or run this one with `outbox tasks retry {kept.task_id}`"
    note_written(call, is_duplicate=True, error=error)
    return None


def _as_failed(call: NewTask) -> NewTask:
    """Return a dropped call as a failed one with an id of its own, which is the same if the call is repeated.

    It has no undo, because cancelling it would then undo the work of the call that has run.
    """
    suffix = ":dropped:" + fitting_id(join_key(call.task_id, arguments_digest(call)))[:12]
    return replace(
        call,
        task_id=call.task_id[: MAX_EVENT_ID_CHARS - len(suffix)] + suffix,
        error=dropped_error(call),
        may_exist=True,
        unique=None,
        undo="",
        members=tuple(member for member in call.members if member.task_id != call.task_id),
    )


def read_duplicates(
    store: Tenant, task_ids: Sequence[str], within: object, *, with_message: bool = False
) -> Sequence[StoredEffect]:
    """Read tasks as `within` sees them, which is an OutboxTransaction, a session or None."""
    with _joining(store, within) as transaction:
        return store.effects.relatives(task_ids, transaction, with_message=with_message)


def _joining(store: Tenant, within: object) -> AbstractContextManager[Transaction | None]:
    if within is None:
        return nullcontext()
    return (
        nullcontext(within.transaction) if isinstance(within, OutboxTransaction) else store.transactions.adopt(within)
    )
