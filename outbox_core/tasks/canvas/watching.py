"""Tie the results of a canvas to its calls, so that none returns the result of another call with the same id."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import RANDOM_UUID, as_id, task_bot_id
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import NewTask
from outbox_core.tasks.canvas.signatures import task_of, tasks_in, walk
from outbox_core.tasks.results import task_results
from outbox_core.tasks.sending.watches import Watch, watch

if TYPE_CHECKING:
    from collections.abc import Sequence


def watch_canvas(result: Any, signature: Any, calls: Sequence[NewTask]) -> None:
    """Watch the results of a canvas whose first `calls` are about to be stored, after `bind_to_tenants`.

    Every task of a canvas has an id, so a result reads the stored call only if its id is not a random one.
    """
    first = {call.task_id: call for call in calls if call.result_number}
    later = []
    for one in task_results(result):
        task_id = as_id(one.id)
        if task_id in first:
            watch(one, first[task_id], compares=not RANDOM_UUID.fullmatch(task_id))
        elif hasattr(one, "outbox_tenant"):
            later.append(one)
    if not later:
        return
    roots = {read_message(call.message).get("root_id") or call.task_id for call in calls}
    by_id = {as_id(one["options"].get("task_id")): one for one in walk(signature)}
    keeps_results = not any(_ignores_result(result.app, one) for one in tasks_in(signature))
    for one in later:
        task_id = as_id(one.id)
        *_, own = tasks_in(by_id.get(task_id, signature))  # The id of a chain or chord is that of its last task.
        if own.get("immutable") or (keeps_results and one.parent is not None):  # Otherwise its arguments are unknown.
            call = NewTask(tenant_id=one.outbox_tenant, task_id=task_id, bot_id=task_bot_id(own["task"]), message="")
            one.outbox_watch = Watch(call, own, roots)


def _ignores_result(app: Any, signature: Any) -> bool:
    return bool(signature["options"].get("ignore_result", getattr(task_of(app, signature), "ignore_result", False)))
