"""Everything about one task, found by its id alone."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import TASKS, as_id, is_event_id, is_id, split_key
from outbox_core.common.payload import stored_text
from outbox_core.common.redaction import redact, redact_value
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.operations.explain import explain_stored
from outbox_core.operations.explain.context import ExplainContext
from outbox_core.operations.tasks.model import arguments_text, stored_task
from outbox_core.operations.tasks.progress import progress_of
from outbox_core.tasks.display import hides_arguments, read_message
from outbox_core.tasks.merged import followed
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.operations.explain.model import EffectExplanation
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.store import Store

_MAX_TENANTS_NAMED = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskDetail:
    """A task at server time `now`. `status` is one sentence, and `reasons` say why it has not run or finished.

    `arguments`, `result` and `traceback` are whole, without secrets. Only the result backend "outbox" stores a
    `result`. `explanation` has the runs, steps, signals and operators' actions.
    """

    task: StoredTask
    now: datetime
    status: str
    reasons: Sequence[str]
    arguments: str
    result: str
    traceback: str
    explanation: EffectExplanation


def task_detail(store: Store, limits: Limits, any_id: object, tenant_id: str | None) -> TaskDetail:
    """Describe a task, given its task id or effect id. Raises EffectNotFoundError or InvalidInputError."""
    effect = _find(store, as_id(any_id), tenant_id)
    context = ExplainContext(store.tenant(effect["tenant_id"]), limits, store.pauses.all(), store)
    explanation = explain_stored(context, effect["_id"], effect)
    task = stored_task(effect, context.now, progress_of(store, [effect]).get(effect["_id"], ""))
    return TaskDetail(
        task=task,
        now=context.now,
        status=explanation.status,
        reasons=explanation.reasons,
        arguments=_printable(arguments_text(effect)),
        result=_printable(_result_text(effect)) if task.state is TaskState.SUCCEEDED else "",
        traceback="" if task.state is TaskState.SUCCEEDED else _printable(stored_text(effect, "traceback")),
        explanation=explanation,
    )


def _find(store: Store, any_id: object, tenant_id: str | None) -> Mapping[str, Any]:
    task_id, owner = _parse(any_id)
    found = store.results.tasks([task_id], owner or tenant_id)
    if not found and (merged := followed(store.results, task_id, owner or tenant_id)):
        found = store.results.tasks([merged.task_id], merged.tenant_id)
    found = [one for one in found if is_id(one.get("tenant_id")) and tenant_id in {None, one["tenant_id"]}]
    if len(found) > 1:
        tenants = ", ".join(sorted(one["tenant_id"] for one in found)[:_MAX_TENANTS_NAMED])
        raise InvalidInputError(f"{len(found)} tenants have a task {task_id!r}; name the tenant, such as {tenants}")
    for one in found:
        for effect in store.tenant(one["tenant_id"]).effects.rows([one["_id"]]).values():
            return effect
    where = f"tenant {tenant_id or owner} has" if tenant_id or owner else "there is"
    raise EffectNotFoundError(
        f"{where} no task {task_id!r:.200}; a chain's step is stored when the previous one ends, "
        "a finished task expires, and an ordinary task is never stored"
    )


def _parse(any_id: object) -> tuple[str, str]:
    """Return the task id, and the tenant if this is an effect id."""
    if isinstance(any_id, str):
        if is_event_id(any_id):
            return any_id, ""
        match split_key(any_id):
            case [tenant_id, kind, task_id] if kind == TASKS and is_id(tenant_id) and is_event_id(task_id):
                return task_id, tenant_id
    raise InvalidInputError(f"{any_id!r:.80} is neither a task id nor a task's effect id, such as tenant|{TASKS}|id")


def _result_text(effect: Mapping[str, Any]) -> str:
    stored = stored_text(effect, "result")
    if not stored:
        return ""
    if hides_arguments(effect):
        return "(hidden)"
    meta = read_message(stored)
    if "result" not in meta:
        return "(not stored as JSON)"
    return (
        json.dumps(redact_value(meta["result"]), ensure_ascii=False, default=str)
        if meta.get("status") == "SUCCESS"
        else ""
    )


def _printable(text: str) -> str:
    return redact(text).encode(errors="backslashreplace").decode()
