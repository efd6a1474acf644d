"""Find out whether the tasks that a failed or stopped call has started can still write to its stream."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.engine.model.states import State
from outbox_core.engine.model.streams import stored_stream_of

if TYPE_CHECKING:
    from collections.abc import Collection

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.tasks.output.store.pages import MongoOutputReads


def with_writers(reads: MongoOutputReads, calls: Collection[StoredEffect]) -> set[str]:
    """Return the effect ids of the calls below which a task may still write. Each level of tasks takes one command."""
    streams = {call.effect_id: stored_stream_of(call) for call in calls}
    found: set[str] = set()
    seen: set[tuple[str, str]] = set()
    level = {(call.task_id, call.effect_id) for call in calls}
    while level:
        seen |= level
        tasks = defaultdict(list)
        for task in reads.callers({task_id for task_id, _ in level}):
            tasks[task.task_id, stored_stream_of(task)].append(task)
        below = [(task, call_id) for task_id, call_id in level for task in tasks[task_id, streams[call_id]]]
        found |= {call_id for task, call_id in below if _may_write(task)}
        level = {(one, call_id) for task, call_id in below if call_id not in found for one in task.started_ids} - seen
    return found


def _may_write(task: StoredEffect) -> bool:
    """A revoked task that waits will only be dropped, and its undos have their own streams."""
    return task.state == State.CLAIMED or (task.is_unfinished and not task.is_revoked)
