"""Put the undos of a workflow's tasks below them, in place of the calls of `outbox.undo`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.workflows.steps import MAX_STEPS
from outbox_core.operations.tasks.undos import read_undos, shows_undos
from outbox_core.operations.tasks.workflow.graph import Item

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.operations.tasks.store.workflows import MongoWorkflows
    from outbox_core.operations.tasks.undos import UndoSummary
    from outbox_core.operations.tasks.workflow.reading import Records

_MAX_UNDONE = 50
_AFTER_CALLS = 2 * MAX_STEPS
"""Above the `call_number` of every step."""


def add_undos(items: dict[str, Item], records: Records, reads: MongoWorkflows, now: datetime) -> None:
    """Add the undos of the asked task, and of the first others that have any. Undone tasks come first."""
    tasks = [task for task in records.tasks.values() if shows_undos(task)]
    tasks.sort(key=lambda task: (task.task_id != records.asked_id, not task.undone_by))
    callers = set()
    for task in tasks[:_MAX_UNDONE]:
        if undos := read_undos(reads, records.tenant_id, task.task_id, now):
            _place(items, task.task_id, undos)
            callers.add(task.undone_by)
    callers.discard("")
    for item in items.values():
        item.calls_undos = item.id in callers or (item.kind == "chord" and item.parent in callers)


def _place(items: dict[str, Item], task_id: str, undos: Sequence[UndoSummary]) -> None:
    for number, undo in enumerate(undos, _AFTER_CALLS):
        item = items.get(undo.task_id)
        if item is None:
            item = Item(f"#{len(items)}", name=undo.name, state=undo.state, started=True, has_id=False)
            items[item.id] = item
        item.parent = task_id
        item.group = ""
        item.after = ""
        item.call_number = number
        item.undo_of = undo.step
        item.note = undo.note
