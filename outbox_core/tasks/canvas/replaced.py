"""End a replaced task whose id no durable task will take over. Until then, it can be signalled and revoked."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.ending import continuing
from outbox_core.engine.workflows.store.unread import report_unread_signals
from outbox_core.tasks.canvas.signatures import walk

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.chords import ChordHead


def replaces_stopped_task(store: Tenant, body: Any) -> bool:
    """Return whether a chord's body leads to the id of a replaced task that was revoked or cancelled."""
    ids = [task_id for one in walk(body) if (task_id := one["options"].get("task_id"))]
    return any(row.replaced_by and row.was_stopped for row in store.effects.relatives(ids))


def continuing_body(store: Tenant, calls: Sequence[NewTask]) -> list[NewTask]:
    """Tell the calls of a chord's body which replaced tasks wait for the rest of their chains."""
    later = [task_id for call in calls if call.place for task_id in call.place.later if task_id[0] != "#"]
    return continuing(calls, list(_open_tasks(store, later)))


def close_replaced(store: Tenant, task_ids: Sequence[str]) -> None:
    """End those of these tasks that are waiting for their replacement. Their results stay as they are."""
    if ids := list(_open_tasks(store, task_ids)):
        store.effects.close_replaced(ids)
        report_unread_signals(store, ids)


def close_abandoned(store: Tenant, head: ChordHead) -> None:
    """End the tasks that a failed chord, or one around it, has replaced, unless a member can still be retried."""
    for task_id, row in _open_tasks(store, head.later).items():
        if not _can_continue(store, row):
            close_replaced(store, [task_id])
    for member in head.outer:
        if outer := store.effects.chord_head(member.chord_id):
            close_abandoned(store, outer)


def _can_continue(store: Tenant, row: StoredEffect) -> bool:
    tasks = store.effects.relatives(row.replaced_by)
    return any(task.state != State.DONE or task.is_continued for task in tasks)


def _open_tasks(store: Tenant, task_ids: Sequence[str]) -> dict[str, StoredEffect]:
    rows = store.effects.relatives(task_ids) if task_ids else ()
    return {row.task_id: row for row in rows if row.is_continued}
