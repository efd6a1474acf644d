"""Describe a call that has committed in PostgreSQL and waits for the relay."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.admin.write_refusals import advice_on_workers
from outbox_core.engine.model.effect import DEFAULT_TENANT, NewTask
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.effects_codec import task_document
from outbox_core.errors import DefinitiveError, TransientError
from outbox_core.operations.explain.model import EffectExplanation
from outbox_core.operations.relay import LATE, REMEDY
from outbox_core.operations.tasks.detail import TaskDetail, argument_texts
from outbox_core.operations.tasks.model import stored_task
from outbox_core.tasks.sql.rows import decode_row, text_of_call
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.store import Store
    from outbox_core.tasks.sql.rows import SqlCalls

_STATUS = "waiting in PostgreSQL until a worker moves it to MongoDB"


def unrelayed_detail(store: Store, calls: SqlCalls, task_id: str, tenant_id: str | None) -> TaskDetail:
    """Describe a call that was found in the table. A role that may not read its row learns only that it waits."""
    unread = NewTask(tenant_id=tenant_id or DEFAULT_TENANT, task_id=task_id, bot_id="", message="{}")
    call, age = _read(calls, task_id, tenant_id) or (unread, None)
    now = store.maintenance.estimated_now()
    effect = store.parameters.in_effect(StoredEffect(task_document(call, now, {}, 0)))
    called_at = None if age is None else now - age
    task = replace(stored_task(effect, now), state=TaskState.WAITING, created_at=called_at)
    is_late = age is not None and age >= LATE
    reasons = (advice_on_workers(store.write_probe, REMEDY, problem="no worker has relayed it"),) if is_late else ()
    arguments, indented = argument_texts(effect)
    explanation = EffectExplanation(
        tenant_id=call.tenant_id,
        effect_id=effect.effect_id,
        verdict=_STATUS,
        row=None,
        run=None,
        rule=None,
        event=None,
        card=None,
        status=_STATUS,
        reasons=reasons,
    )
    return TaskDetail(
        task=task,
        now=now,
        status=_STATUS,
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
