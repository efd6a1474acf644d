"""Erase tasks that belong together, such as all that one event or one task has led to."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.causes import batch_source, is_batch_source
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.undos import uncalled_undos
from outbox_core.operations.erasing.relatives import batch_ids
from outbox_core.operations.tasks.lookup import by_tenant

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

TASKS_PER_WRITE = 100


def obstacle_in(work: Sequence[StoredEffect]) -> str:
    """Return why this work must keep its data, or ""."""
    for effect in work:
        label = f"{effect.name or effect.kind} ({effect.task_id if effect.is_task else effect.effect_id})"
        if effect.is_unfinished and is_built_in(effect.name):
            return f"{label} is unfinished; let a worker run it"
        if effect.is_unfinished:
            return f"{label} is unfinished; wait for it, or end it with `outbox tasks cancel` or `terminate`"
        if effect.state == State.FAILED and (effect.merged_calls or is_batch_source(effect.source)):
            return f"{label} has failed, and also does the work of other events or calls; retry or cancel it"
        if reason := uncalled_undos(effect):
            return f"{label} {reason}"
    return ""


def end_abandoned(store: Store, work: Sequence[StoredEffect]) -> None:
    """End the replaced tasks whose canvas cannot finish, now that its failed tasks have been discarded."""
    for owner, own in by_tenant(work).items():
        if abandoned := _replaced_by_failures(own):
            store.tenant(owner).effects.end_replaced(abandoned)


def _replaced_by_failures(work: Sequence[StoredEffect]) -> list[str]:
    continued = [task for task in work if task.is_continued]
    failed = {task.task_id for task in work if task.is_task and task.has_failed}
    while more := {task.task_id for task in continued if failed.intersection(task.replaced_by)} - failed:
        failed |= more
    return [task.task_id for task in continued if task.task_id in failed]


def batch_sources(effect: StoredEffect) -> list[str]:
    """Return the SOURCE of each batch in which an effect may have run."""
    return [batch_source(effect.tenant_id, claim_id) for claim_id in batch_ids(effect)]
