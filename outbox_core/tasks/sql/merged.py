"""Follow a relayed call to the task that it was merged into. Its sender knows only the call's own id."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import TASKS, join_key, split_key
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.places import Place, root_key
from outbox_core.engine.workflows.steps import plain_message

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.store import ResultStore

COPY_RESULT = "outbox.copy_result"


class MergedInto(NamedTuple):
    """The task that runs for a merged call."""

    tenant_id: str
    task_id: str


def merged_into(results: ResultStore, call_ids: Sequence[str], tenant_id: str | None) -> dict[str, MergedInto]:
    """Return the task of each of these calls that the relay has merged, in one tenant or in any."""
    values = results.values([receipt_key(call_id) for call_id in call_ids], latest=True) if call_ids else {}
    return read_receipts(values, call_ids, tenant_id)


def read_receipts(
    values: Mapping[str, StoredValue], call_ids: Iterable[str], tenant_id: str | None
) -> dict[str, MergedInto]:
    """Like `merged_into`, from values that have been read."""
    found = {}
    for call_id in call_ids:
        receipt = values.get(receipt_key(call_id))
        match receipt and split_key(receipt.text):
            case [owner, _, task_id] if tenant_id in {None, owner}:
                found[call_id] = MergedInto(owner, task_id)
    return found


def followed(results: ResultStore, task_id: str, tenant_id: str | None) -> MergedInto | None:
    """Like `merged_into`, for one call."""
    return merged_into(results, [task_id], tenant_id).get(task_id)


def copies_key(task_id: str) -> str:
    """Return the entry of `related` by which an erasure finds the calls that have copied a task's result."""
    return root_key(f"result:{task_id}")


def copying_results(calls: Sequence[NewTask], merged: Mapping[str, str]) -> list[NewTask]:
    """Return a call of `COPY_RESULT` for each task whose result the senders of merged calls may wait for.

    It waits for the task to end, so the task needs no write and may be finishing. Its key lets one at a time wait.
    """
    by_task: dict[str, list[NewTask]] = defaultdict(list)
    for call in calls:
        task_id = merged.get(call.task_id, call.task_id)
        if call.unique and call.unique.copies_result and task_id != call.task_id:
            by_task[task_id].append(call)
    return [
        NewTask(
            tenant_id=first.tenant_id,
            task_id=f"result:{first.task_id}",
            bot_id=COPY_RESULT,
            message=plain_message(task_id, first.bot_id, first.task_id, *(call.task_id for call in others)),
            queue=StoredQueue.parse(first.queue).name,
            key=OrderingKey(join_key(TASKS, f"result:{task_id}"), blocks=False),
            place=Place(ordinary=[call.task_id for call in (first, *others)], later=[copies_key(task_id)]),
        )
        for task_id, (first, *others) in by_task.items()
    ]
