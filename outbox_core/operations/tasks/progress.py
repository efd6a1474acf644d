"""How far tasks have come."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import is_event_id, join_key
from outbox_core.common.payload import stored_text
from outbox_core.common.redaction import redact_text, redact_value, without_values
from outbox_core.engine.keys.staged import RELAYED
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import UnlessIndexIsPending
from outbox_core.operations.explain.steps import describe_steps
from outbox_core.operations.tasks.latest_steps import secrets_of
from outbox_core.operations.tasks.lookup import find_task
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.tasks.display import hidden_in_message, hides_arguments, json_text, one_line
from outbox_core.tasks.states import TaskState, task_state
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.engine.store.store import Store

_KEY_PREFIX = "celery-task-meta-"
"""Celery's prefix for the key of a task's state in a result backend."""

_FIELDS = (
    "tenant_id", "event_id", "state", "outcome", "done_at", "not_before", "attempts", "retries", "waits_for",
    "error_step", "progress", "erased", "revoked", "last_group_size",
)  # fmt: skip


class TaskProgress(NamedTuple):
    """What `outbox.progress` returns. `value` is what the task last passed to `set_progress`, or None.

    `step` is the step in which the task waits, or that has raised its error. `done` of the `total` members of its
    latest called group have ended, with or without success. Both are 0 for a group inside a chord or a chain, and if
    the task was cancelled before the group had ended.
    """

    state: TaskState
    value: Any = None
    step: str = ""
    done: int = 0
    total: int = 0


def task_progress(store: Store, task_id: str, tenant_id: str | None) -> TaskProgress:
    """Read a task's progress. Raises EffectNotFoundError or InvalidInputError."""
    found: Sequence[StoredEffect] = ()
    with UnlessIndexIsPending():  # No worker may have created the indexes yet.
        found = store.part(MongoWorkflows).progress(tenant_id, [task_id], _FIELDS) if is_event_id(task_id) else ()
    if len(found) != 1 or found[0].outcome == RELAYED:  # It may be a merged call, a match or an effect id.
        whole = find_task(store, task_id, tenant_id)
        found = [whole]
        with UnlessIndexIsPending():
            found = store.part(MongoWorkflows).progress(whole.tenant_id, [whole.task_id], _FIELDS) or found
    task = found[0]
    state = _of_replacement(store, task) if task.is_continued else task_state(task, store.maintenance.estimated_now())
    step = ""
    if state in {TaskState.RETRYING, TaskState.FAILED, TaskState.RAISED}:
        step = task.error_step
    elif state in {TaskState.SUSPENDED, TaskState.PAUSED}:
        step = task.waits_for.partition(":")[2]
    return TaskProgress(state, task.progress, step, *_members(store, task, state))


def _members(store: Store, task: StoredEffect, state: TaskState) -> tuple[int, int]:
    """Return how many members of the task's latest called group have ended, and how many it has."""
    if not task.awaited_groups:
        return task.last_group_size, task.last_group_size
    if task.is_revoked or state is TaskState.CANCELLED:  # Its cancelled members would count as ended.
        return 0, 0
    return store.part(MongoWorkflows).count_members([(task.tenant_id, task.awaited_groups[-1])])[0]


def _of_replacement(store: Store, task: StoredEffect) -> TaskState:
    """Return the state of a task that a canvas has replaced, from the tasks and chords before the canvas's end."""
    return (
        TaskState.FAILED
        if store.part(MongoWorkflows).has_failure(task.tenant_id, task.task_id)
        else TaskState.SUSPENDED
    )


def progress_of(store: Store, effects: Sequence[StoredEffect]) -> dict[str, str]:
    """Return `whole_progress`, with each text cut to a line."""
    return {effect_id: one_line(text) for effect_id, text in whole_progress(store, effects).items()}


def whole_progress(store: Store, effects: Sequence[StoredEffect]) -> dict[str, str]:
    """Return the progress of each task that has any, by effect id, with at most one read.

    It is what the task last passed to `set_progress`. For a running task without that, it is what this run last passed
    to `update_state` with the result backend "outbox", or else the last finished step.
    """
    running = [effect for effect in effects if effect.state == State.CLAIMED and not effect.is_reserved]
    values = store.part(MongoResults).values([_key(effect) for effect in running]) if running else {}
    lines = {one.effect_id: _reported(one, values.get(_key(one))) or _last_step(one) for one in running}
    with_own = [one for one in effects if one.progress is not None and not hides_arguments(one)]
    lines |= {one.effect_id: _own(one, secrets_of(store, one)) for one in with_own}
    return {effect_id: line for effect_id, line in lines.items() if line}


def _own(effect: StoredEffect, secrets: Sequence[str]) -> str:
    value = effect.progress
    text = value if isinstance(value, str) else _as_text(redact_value(value))
    return redact_text(text, secrets)


def _as_text(value: object) -> str:
    if isinstance(value, dict):
        return ", ".join(f"{name}={json_text(item)}" for name, item in value.items())
    return json_text(value)


def _key(effect: StoredEffect) -> str:
    return _KEY_PREFIX + effect.task_id


def _reported(effect: StoredEffect, value: StoredValue | None) -> str:
    """Return what the current run passed to `update_state`, redacted, or "" if it has reported nothing."""
    if value is None or value.run != join_key(effect.tenant_id, effect.claim_id):
        return ""
    meta = read_message(value.text)
    state = stored_text(meta, "status")
    info = redact_value(meta.get("result"))
    if state == "STARTED" and isinstance(info, dict) and info.keys() == {"pid", "hostname"}:  # `task_track_started`
        return ""
    if info is None or hides_arguments(effect):
        return state
    return without_values(f"{state} {_as_text(info)}", hidden_in_message(effect.message))


def _last_step(effect: StoredEffect) -> str:
    steps = describe_steps(effect, effect.claimed_at)
    return f"finished step {len(steps) + effect.moved_steps}: {steps[-1].label}" if steps else ""
