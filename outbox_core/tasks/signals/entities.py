"""Send a signal to an entity: the call of a unique task that a signature stands for, which is started if necessary.

A new call is stored together with its first signal, so it cannot end before that has arrived. In a transaction, or
while the entity's call is ending, a call of `SIGNAL_ENTITY` is stored instead, and later signals queue behind it.

A signal's id belongs to one call, but a repeated signal can come after that call has ended. So a stored value, the
signal's route, names the call before the signal is written to it, and all senders of that signal follow it. A route
changes only if its call has ended without reading the signal, or was merged into another.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.common.ids import TASKS, Id, as_id, join_key, require_event_id
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.steps import SIGNAL_ENTITY, plain_message
from outbox_core.errors import CallEndedError, EffectNotFoundError, InvalidInputError
from outbox_core.tasks.current import Canvas, current_canvas
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.sending.unique import expect_merge
from outbox_core.tasks.signals.delivering import headers_of, send_signal
from outbox_core.tasks.sql.rows import encode_row

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store
    from outbox_core.engine.workflows.steps import Signal
    from outbox_core.tasks.runtime import TaskRuntime


class Signature(Protocol):
    """Celery's signature, such as `cart.s(17)`. An `Outbox` works without importing Celery."""

    def freeze(self) -> object: ...  # noqa: D102 - a task, which has `apply_async` too, lacks this


@dataclass
class _Started:
    """Learns which task a call was merged into, as an AsyncResult does."""

    id: str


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


def entity_key(unique_key: str) -> OrderingKey:
    """Return the ordering key of the calls that deliver an entity's signals."""
    return OrderingKey(join_key(TASKS, f"signal:entity:{unique_key}"), blocks=False)


def entity_delivery(call: NewTask, signal: Signal, delivery_id: str) -> NewTask:
    """Return the call of `SIGNAL_ENTITY` for a signal. Operators do not see its last argument."""
    hidden = [json.loads(signal.value), json.loads(encode_row([call]))["calls"]]
    return NewTask(
        tenant_id=call.tenant_id,
        task_id=delivery_id,
        bot_id=SIGNAL_ENTITY,
        message=plain_message(call.bot_id, signal.signal_id, signal.name, hidden, headers=headers_of(signal)),
        queue=StoredQueue.parse(call.queue).name,
        default_queue=call.default_queue,
        key=entity_key(unique_of(call).key),
        trace=call.trace,
    )


def with_time_sent(call: NewTask) -> NewTask:
    """Return a relayed call. If it delivers a signal to an entity, that signal counts from the time of its row."""
    if call.bot_id != SIGNAL_ENTITY or call.called_at is None:
        return call
    return replace(call, message=json.dumps({"sent_at": call.called_at.isoformat(), **json.loads(call.message)}))


def route_key(call: NewTask, signal_id: str) -> str:
    """Return the key of a signal's route."""
    return f"outbox-route-{sha256(join_key(call.tenant_id, unique_of(call).key, signal_id).encode()).hexdigest()}"


def send_to_entity(
    store: Store, runtime: TaskRuntime, call: NewTask, signal: Signal, *, may_repeat: bool, is_late: bool = False
) -> bool | None:
    """Like `send_signal`, for an entity. Raises CallEndedError while its call is ending, or its undos are running.

    A signal with a new, random id cannot be repeated, so it needs no route.
    """
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    effects = store.tenant(call.tenant_id).effects

    def reroute(old_id: str, new_id: str) -> str:
        return (
            store.part(MongoResults).swap(route_key(call, signal.signal_id), old_id, new_id, DONE_TTL)
            if may_repeat
            else new_id
        )

    running_id = effects.unique_task(unique_of(call).key)
    wanted_id = running_id or call.task_id
    task_id = reroute("", wanted_id)
    is_stored = running_id is not None
    while task_id != wanted_id:
        routed = effects.recipient(task_id, signal_id=signal.signal_id)
        if routed is None or routed.holds_signal or not routed.has_ended:
            is_stored = routed is not None
            break
        task_id = reroute(task_id, wanted_id)
    if not is_stored:  # Each sender of this signal stores the call under the same id, so the store knows a repetition.
        started = _Started(task_id)
        new = replace(call, task_id=task_id, signal=signal, may_exist=True)
        duplicates = enqueue_tasks(store, runtime, [expect_merge(started, new)])
        if started.id != task_id:
            task_id = reroute(task_id, started.id)
        elif duplicates is not None and not duplicates:
            return True
    with suppress(EffectNotFoundError):
        return send_signal(store, runtime, call.tenant_id, task_id, signal, is_late=is_late)
    raise CallEndedError(f"task {task_id} has been removed")
