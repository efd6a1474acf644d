"""Tell a task's id from the signature of an entity."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.common.ids import Id, as_id, require_event_id
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.run.running import assigned
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import Canvas, current_canvas
from outbox_core.tasks.sql.rows import encode_row

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.steps import Signal


class Signature(Protocol):
    """Celery's signature, such as `cart.s(17)`. An `Outbox` works without importing Celery."""

    def freeze(self) -> object: ...  # noqa: D102 - a task, which has `apply_async` too, lacks this


def target_of(given: Id | Signature, tenant: Id | None) -> str | NewTask:
    """Return a task id, or else the call that would start an entity, which is not stored. Raises InvalidInputError."""
    signature: Any = given
    if not hasattr(signature, "subtask_type"):
        task_id: str = as_id(given)
        require_event_id(task_id, "task_id")
        return task_id
    canvas = Canvas(signature.app, "")
    if not (signature.subtask_type or signature.app.conf.task_always_eager):
        with assigned(current_canvas, canvas):
            signature.apply_async(add_to_parent=False, session=None, **({} if tenant is None else {"tenant": tenant}))
    call = canvas.calls[0] if len(canvas.calls) == 1 else None
    if call is None or call.unique is None or not call.unique.until_finished or call.named:
        raise InvalidInputError(
            f"a signature of {signature.task} cannot take the place of a task id; that needs one durable task of this "
            'app that has unique_until="finished" and a unique key other than None, and is not called eagerly'
        )
    if is_large(call.message):
        raise InvalidInputError(f"task {signature.task}: the arguments are too large to be sent with a signal")
    return replace(call, unique=replace(call.unique, caller=""))


def with_call(signal: Signal, call: NewTask) -> Signal:
    """Return a signal to a signature. It keeps that call, with which it may have to start the entity later."""
    return replace(signal, call=json.dumps(json.loads(encode_row([call]))["calls"]))
