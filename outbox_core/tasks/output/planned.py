"""Find out whether the later tasks of chains and chords, which are not stored yet, can still run."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.tasks.output.model import Progress, progress_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.tasks.output.store.pages import MongoOutputReads

_Call = tuple[str, str]
"""A task id and its tenant."""


def read_planned(reads: MongoOutputReads, task_ids: set[str]) -> Mapping[str, Mapping[str, Progress]]:
    """Return the progress of what precedes each task that a canvas plans, by task id and tenant."""
    plans = [(task_id, plan) for plan in reads.plans(task_ids) for task_id in task_ids.intersection(plan.later)]
    progress: dict[_Call, Progress] = {}
    for task_id, plan in plans:
        _note(progress, (task_id, plan.tenant_id), plan.progress)

    # Only the first step of a long chain lists all the later ones, so the steps in between may have to be read.
    followers: dict[_Call, set[str]] = defaultdict(set)
    for task_id, plan in plans:
        if progress[task_id, plan.tenant_id] is Progress.SUCCEEDED:
            for earlier_id in plan.later[: plan.later.index(task_id)]:
                followers[earlier_id, plan.tenant_id].add(task_id)
    earlier_ids = {earlier_id for earlier_id, _ in followers}
    for task in reads.tasks(earlier_ids) if earlier_ids else ():
        for task_id in followers[task.task_id, task.tenant_id]:
            _note(progress, (task_id, task.tenant_id), progress_of(task))

    planned: dict[str, dict[str, Progress]] = defaultdict(dict)
    for (task_id, tenant_id), found in progress.items():
        planned[task_id][tenant_id] = found
    return planned


def _note(progress: dict[_Call, Progress], call: _Call, found: Progress) -> None:
    progress[call] = max(found, progress.get(call, found))
