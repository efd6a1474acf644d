"""Store a signal for a durable task or an entity.

Outside a transaction, it is written to the task's effect at once. In one, that write would lock the effect, and with it
the grouped writes of workers, for as long as the caller pleases. So a call of `DELIVER` is stored instead.

An entity is the call of a unique task that a signature stands for, which is started if necessary. A new call is stored
together with its first signal, so it cannot end before that has arrived. In a transaction, or while the entity's call
is ending, a call of `SIGNAL_ENTITY` is stored instead, and later signals queue behind it.

A signal's id belongs to one call, but a repeated signal can come after that call has ended. So a stored value, the
signal's route, names the call before the signal is written to it, and all senders of that signal follow it. A route
changes only if its call has ended without reading the signal, or was merged into another.
"""

from __future__ import annotations

import json
import logging
import threading
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakValueDictionary

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import TASKS, Id, as_id, join_key, require_event_id, task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.common.process import PerProcess
from outbox_core.common.reused_ids import ReusedId
from outbox_core.common.system import retry_transient
from outbox_core.common.wait_budget import counted_wait
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import assigned, current_tenant, tenants_to_search
from outbox_core.engine.workflows.steps import (
    DELIVER,
    MAX_SIGNAL_BYTES,
    MAX_SIGNALS,
    SIGNAL_ENTITY,
    Signal,
    plain_message,
)
from outbox_core.errors import CallEndedError, ContentionError, EffectNotFoundError, InvalidInputError, OutboxError
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.current import Canvas, current_canvas
from outbox_core.tasks.sending.reused import has_other_value, read_duplicates
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.sending.unique import expect_merge
from outbox_core.tasks.sql.merged import followed
from outbox_core.tasks.sql.rows import encode_row
from outbox_core.tasks.unstored import Waits, find_unstored

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.common.checks import Checks
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.engine.workflows.steps import Recipient
    from outbox_core.tasks.runtime import TaskRuntime

_logger = logging.getLogger("outbox.run")

_turns: PerProcess[WeakValueDictionary[tuple[str, str], threading.RLock]] = PerProcess(WeakValueDictionary)
"""The locks of the tasks that are being signalled, by tenant and task id."""


class CancelledRecipientError(CallEndedError):
    """The task has been revoked, and no worker has ended it yet."""


class InboxFullError(InvalidInputError):
    """The task must read some of its signals before it takes another."""


def send_signal(
    store: Store,
    runtime: TaskRuntime,
    tenant_id: str | None,
    task_id: str,
    signal: Signal,
    within: object = None,
    *,
    is_late: bool = False,
) -> bool | None:
    """Store a signal, and return what `Outbox.signal` does. `within` is an OutboxTransaction, a session or None.

    With `is_late`, the sender can no longer be told that the signal was dropped, so a check reports it.
    """
    check_duplicate = partial(_check_duplicate, runtime.checks, signal, is_late=is_late)

    def send() -> bool | None:
        try:
            recipient = find_recipient(store, tenant_id, task_id, signal.signal_id, within)
        except EffectNotFoundError:
            if is_late and _send_to_canvas(store, runtime, tenant_id, task_id, signal, within):
                return None
            raise
        tenant = store.tenant(recipient.tenant_id)
        if recipient.has_signal:
            return check_duplicate(*_received(tenant, recipient, signal))
        earlier = undelivered_signals(tenant, recipient.task_id)
        try:
            _require_unfinished(recipient)
            _require_room(recipient, signal, earlier)
        except InvalidInputError:
            if first := _accepted(tenant, recipient, signal, within):
                return check_duplicate(*first)
            raise
        if within is None and not earlier:
            _write(tenant, recipient, signal)
            hint_queue(runtime.hints, recipient.tenant_id, recipient.queue)
            return True
        duplicates = enqueue_tasks(store, runtime, [_delivery_to(recipient, signal)], within)
        if within is None:
            _keep_inbox_open(store, recipient, signal)
        if duplicates and (first := _accepted(tenant, recipient, signal, within)):
            return check_duplicate(*first)
        return None  # Another signal with its id may still be delivered before it.

    if within is not None:
        return send()
    in_turn = _turn(tenant_id or current_tenant.get(), task_id, runtime.limits.op_timeout.total_seconds() / 2)
    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    return retry_transient(runtime.clock, deadline, in_turn(send))


@contextmanager
def _turn(tenant_id: str, task_id: str, timeout_s: float) -> Iterator[None]:
    """Let the threads of a process signal a task one at a time, because only one of several concurrent writes succeeds.

    That write is conditional, so a thread can safely go ahead once it has waited for `timeout_s`.
    """
    lock = _turns.get().setdefault((tenant_id, task_id), threading.RLock())
    with counted_wait():
        has_turn = lock.acquire(timeout=timeout_s)
    try:
        yield
    finally:
        if has_turn:
            lock.release()


def _keep_inbox_open(store: Store, recipient: Recipient, signal: Signal) -> None:
    """Keep a run that has not seen a signal's stored delivery from closing the inbox, or raise if it has done so."""
    while not (recipient.has_signal or store.tenant(recipient.tenant_id).effects.keep_inbox_open(recipient)):
        recipient = find_recipient(store, recipient.tenant_id, recipient.task_id, signal.signal_id, None)
        if recipient.is_closed and not recipient.has_signal:
            _require_unfinished(recipient)


def _send_to_canvas(
    store: Store, runtime: TaskRuntime, tenant_id: str | None, task_id: str, signal: Signal, within: object
) -> bool:
    """Store the delivery of a relayed signal whose task comes later in a canvas. Returns False if it does not."""
    for searched in tenants_to_search(task_id, tenant_id):
        found = find_unstored(store, lambda _: False, task_id, searched)
        if found and found.waits in {Waits.FOR_COMMIT, Waits.IN_CANVAS}:
            enqueue_tasks(
                store, runtime, [delivery_call(found.first.tenant_id, task_id, found.first.queue, signal)], within
            )
            return True
    return False


def _accepted(store: Tenant, recipient: Recipient, signal: Signal, within: object) -> tuple[str, str] | None:
    """Return the name and the value in the stored call that delivers a signal with this id, if there is one."""
    calls = read_duplicates(store, [_delivery_to(recipient, signal).task_id], within, with_message=True)
    if not calls:
        return None
    match read_message(calls[0].message).get("args"):
        case [_task_id, _signal_id, str(name), str(value)]:
            return name, value
        case _:  # It has been erased.
            return "", ""


def _received(store: Tenant, recipient: Recipient, signal: Signal) -> tuple[str, str]:
    """Return the name and the value of the task's signal with this id. A replaced task may keep only the name."""
    first_value = ""
    if recipient.signal_name == signal.name:
        with suppress(OutboxError):
            tasks = store.effects.stored([task_key(recipient.tenant_id, recipient.task_id)]).values()
            received = [one for task in tasks for one in task.signals.values()]
            first_value = next((one.value for one in received if one.signal_id == signal.signal_id), "")
    return recipient.signal_name, first_value


def _check_duplicate(
    checks: Checks, signal: Signal, first_name: str, first_value: str, *, is_late: bool
) -> bool | None:
    """Return whether a signal is the same as the first one, whose name and value are "" if they are no longer known."""
    if first_name not in {"", signal.name}:
        ReusedId("signal", signal.signal_id, signal.name, first_name).fail(checks)
        return False
    if has_other_value(signal.value, first_value):
        if is_late:
            detail = f"The signal {signal.name!r} came second with its signal_id, and its sender could not be told"
            checks.report(Check.DUPLICATE_DIFFERS, signal.name, detail, example=signal.signal_id)
        return False
    return True if first_value else None


def deliver_signal(store: Tenant, checks: Checks, task_id: str, signal: Signal) -> bool:
    """Store a signal whose transaction has committed. Returns False if there is no task. Safe to repeat."""
    recipient = store.effects.recipient(task_id, signal_id=signal.signal_id)
    if recipient is not None and recipient.has_signal:
        _check_duplicate(checks, signal, *_received(store, recipient, signal), is_late=True)
        return True
    if recipient is not None and recipient.is_closed:  # The delivery fails, so that an operator sees the signal.
        raise CallEndedError(f"task {task_id} closed its inbox before the signal {signal.name!r} was committed")
    if recipient is None:
        return False
    _require_room(recipient, signal)
    _write(store, recipient, signal)  # A task that has ended shows it as unread.
    if not recipient.open:
        _logger.warning("task %s finished before its signal %r was delivered", task_id, signal.name)
    return True


def undelivered_signals(store: Tenant, task_id: str, *other_keys: str) -> int:
    """Count the committed signals that are not in the task's effect yet, with those under other ordering keys."""
    return store.effects.count_in_key(_delivery_key(task_id).name, *other_keys)


def find_recipient(store: Store, tenant_id: str | None, task_id: str, signal_id: str, within: object) -> Recipient:
    """Find a task in the given tenant, or else in the first of those that the sender may mean."""
    for searched in tenants_to_search(task_id, tenant_id):
        if recipient := _find_in(store, searched, task_id, signal_id, within):
            return recipient
    raise EffectNotFoundError(f"there is no task {task_id}")


def _find_in(store: Store, tenant_id: str | None, task_id: str, signal_id: str, within: object) -> Recipient | None:
    """Find a task in the given tenant, or else in the current one or the only one that has it."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    tenant = store.tenant(tenant_id or current_tenant.get())
    read = partial(tenant.effects.recipient, task_id, signal_id=signal_id)
    recipient = read()
    if recipient is None and isinstance(within, OutboxTransaction):
        recipient = read(within.transaction)
    elif recipient is None and within is not None:
        with tenant.transactions.adopt(within) as transaction:
            recipient = read(transaction)
    if recipient is None and tenant_id is None:
        owners = [task.tenant_id for task in store.part(MongoResults).tasks([task_id], latest=True)]
        if len(owners) > 1:
            raise InvalidInputError(f"several tenants have a task {task_id}; name the tenant")
        recipient = store.tenant(owners[0]).effects.recipient(task_id, signal_id=signal_id) if owners else None
    if recipient is None and (merged := followed(store.part(MongoResults), task_id, tenant_id)):
        recipient = store.tenant(merged.tenant_id).effects.recipient(merged.task_id, signal_id=signal_id)
    return recipient


def _require_unfinished(recipient: Recipient) -> None:
    if not recipient.open:
        raise CallEndedError(f"task {recipient.task_id} has finished, so it takes no signals")
    if recipient.is_closed:
        raise CallEndedError(f"task {recipient.task_id} has closed its inbox, so it takes no signals")
    if recipient.is_undone:
        raise CallEndedError(f"task {recipient.task_id} has failed and was undone, so it takes no signals")
    if recipient.revoked:
        raise CancelledRecipientError(f"task {recipient.task_id} has been cancelled, so it takes no signals")


def _require_room(recipient: Recipient, signal: Signal, undelivered: int = 0) -> None:
    size = recipient.size + len(signal.value.encode())
    if recipient.signals + undelivered >= MAX_SIGNALS or size > MAX_SIGNAL_BYTES:
        raise InboxFullError(
            f"task {recipient.task_id} takes at most {MAX_SIGNALS} signals that it has not read, "
            f"with {MAX_SIGNAL_BYTES} bytes of values"
        )


def _write(store: Tenant, recipient: Recipient, signal: Signal) -> None:
    if not store.effects.deliver(recipient, signal):
        raise ContentionError(f"task {recipient.task_id} changed while a signal was being stored")


def _delivery_to(recipient: Recipient, signal: Signal) -> NewTask:
    return delivery_call(recipient.tenant_id, recipient.task_id, recipient.queue, signal)


def delivery_call(tenant_id: str, task_id: str, queue: str, signal: Signal) -> NewTask:
    """Return the call that delivers a signal. Its key keeps the order of a task's signals."""
    return NewTask(
        tenant_id=tenant_id,
        task_id=_delivery_prefix(task_id) + _digest(signal.signal_id),
        bot_id=DELIVER,
        message=plain_message(task_id, signal.signal_id, signal.name, signal.value, headers=headers_of(signal)),
        queue=StoredQueue.parse(queue).name,
        key=_delivery_key(task_id),
    )


def headers_of(signal: Signal) -> dict[str, object]:
    """Return the headers of a signal's delivery. A fifth argument would unmask the value."""
    headers = {"sent_at": signal.at and signal.at.isoformat(), "is_question": signal.is_question}
    return {name: value for name, value in headers.items() if value}


def _delivery_key(task_id: str) -> OrderingKey:
    return OrderingKey(join_key(TASKS, _delivery_prefix(task_id)), blocks=False)


def _delivery_prefix(task_id: str) -> str:
    return f"signal:{_digest(task_id)}:"


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]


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
