"""Describe a call that is not in MongoDB yet, such as one that waits for the relay."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.effect import DEFAULT_TENANT, NewTask
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.effects_codec import task_document
from outbox_core.errors import DefinitiveError, TransientError
from outbox_core.operations.explain.model import EffectExplanation
from outbox_core.operations.health.store.write_probe import MongoWriteProbe, advice_on_workers
from outbox_core.operations.relay import LATE, REMEDY
from outbox_core.operations.tasks.detail import TaskDetail, argument_texts
from outbox_core.operations.tasks.model import stored_task
from outbox_core.operations.tasks.workflow import view_workflow
from outbox_core.tasks.parameters import KnownParameters
from outbox_core.tasks.sql.rows import decode_row, text_of_call
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.unstored import Waits

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.sql.rows import SqlCalls
    from outbox_core.tasks.unstored import Unstored


def state_of(found: Unstored) -> TaskState:
    """Return the state of a call that is not stored."""
    return TaskState.FAILED if found.waits is Waits.AFTER_FAILURE else TaskState.WAITING


def unstored_detail(store: Store, limits: Limits, calls: SqlCalls | None, task_id: str, found: Unstored) -> TaskDetail:
    """Describe a call. Its arguments are known only if it is in PostgreSQL, and the role may read its row."""
    first = found.first
    tenant_id = first.tenant_id or None
    name, queue = (first.name, first.queue) if first.ids[0] == task_id and first.name else ("", "")
    if not name and (view := view_workflow(store, limits, task_id, tenant_id)):
        name = next((node.name for node in view.nodes if node.id == task_id), "")
    unread = NewTask(tenant_id=tenant_id or DEFAULT_TENANT, task_id=task_id, bot_id=name, message="{}", queue=queue)
    row = _read(calls, task_id, tenant_id) if calls and found.waits is Waits.FOR_RELAY else None
    call, age = row or (unread, None)
    status = found.waits.value
    now = store.maintenance.estimated_now()
    effect = store.part(KnownParameters).in_effect(StoredEffect(task_document(call, now, {}, 0)))
    called_at = None if age is None else now - age
    task = replace(stored_task(effect, now), state=state_of(found), created_at=called_at)
    is_late = age is not None and age >= LATE
    reasons = (
        (advice_on_workers(store.part(MongoWriteProbe), REMEDY, problem="no worker has relayed it"),) if is_late else ()
    )
    arguments, indented = argument_texts(effect)
    explanation = EffectExplanation(
        tenant_id=call.tenant_id,
        effect_id=effect.effect_id,
        verdict=status,
        row=None,
        run=None,
        rule=None,
        event=None,
        card=None,
        status=status,
        reasons=reasons,
    )
    return TaskDetail(
        task=task,
        now=now,
        status=status,
        reasons=reasons,
        arguments=arguments,
        indented_arguments=indented,
        result="",
        traceback="",
        explanation=explanation,
    )


def _read(calls: SqlCalls, task_id: str, tenant_id: str | None) -> tuple[NewTask, timedelta] | None:
    """Return a call and its age, unless its row cannot be read or has just been relayed."""
    with suppress(TransientError, DefinitiveError):
        row = calls.find(text_of_call(task_id, tenant_id))
        content = row and decode_row(row.payload, row.age)
        if row and isinstance(content, list):
            wanted = (call for call in content if call.task_id == task_id and tenant_id in {None, call.tenant_id})
            return next(((call, row.age) for call in wanted), None)
    return None
