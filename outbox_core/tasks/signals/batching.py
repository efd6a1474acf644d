"""Let the signals of an `outbox.batch()` block share their writes.

A block's first signal to a recipient is sent at once, so that it raises if the recipient takes no signals, and starts
an entity. The others are buffered for as long as the recipient has room. One write then adds to the window what
fits, and the rest join the line.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING, cast
from zlib import crc32

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.run.running import current_tenant
from outbox_core.engine.workflows.signal_lines import (
    MAX_UNREAD,
    MAX_UNREAD_BYTES,
    Amount,
    entity_delivery,
    line_of_entity,
)
from outbox_core.errors import OutboxError, TransientError
from outbox_core.tasks.sending.block import current_batch, flush_enclosing_signals
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.signals.buffered import Allowance, BatchedSignal
from outbox_core.tasks.signals.delivering import delivery_to, find_recipient, is_vacant, require_unfinished, room_for
from outbox_core.tasks.signals.routes import route_key

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Store
    from outbox_core.engine.workflows.steps import Recipient
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.tasks.sending.block import TaskBlock
    from outbox_core.tasks.signals.delivering import Sending


def send_to_task(sending: Sending, tenant_id: str | None, task_id: str) -> bool | None:
    """Like `Sending.to_task`."""
    return _send(sending, (tenant_id, task_id), None, partial(sending.to_task, tenant_id, task_id))


def send_to_entity(sending: Sending, call: NewTask) -> bool | None:
    """Like `Sending.to_entity`."""
    whom = (call.tenant_id, line_of_entity(unique_of(call).key))
    return _send(sending, whom, call, partial(sending.to_entity, call))


def _send(
    sending: Sending, whom: tuple[str | None, str], call: NewTask | None, send_now: Callable[[], bool | None]
) -> bool | None:
    batch = current_batch.get()
    if batch is None:
        flush_enclosing_signals(sending.within)
        return send_now()
    key = (sending.store, current_tenant.get(), *whom)
    signal, known = sending.signal, batch.recipients.get(key)
    signal_ids = known.signal_ids if known else set()
    may_wait = known and not signal.is_question and signal.signal_id not in signal_ids
    if sending.may_repeat:
        signal_ids.add(signal.signal_id)
    if may_wait and _buffered(batch, key, sending, call):
        return None
    flush_enclosing_signals(sending.within)  # It may be for the same task as one of them.
    outcome = send_now()
    if sending.tenant_id:
        batch.recipients[key] = Allowance(sending.tenant_id, sending.task_id if call is None else "", signal_ids)
    return outcome


def _buffered(batch: TaskBlock, key: object, sending: Sending, call: NewTask | None) -> bool:
    signal, known = sending.signal, batch.recipients[key]
    if not batch.takes(sending.store, sending.within):
        return False
    if known.room.signals < 1 or known.room.size < signal.value_size:
        if known.line:  # The new count must include them.
            flush_enclosing_signals(sending.within)
        try:
            known = _look(sending, known, call)
        except OutboxError:  # Sending it at once retries, and knows a repetition, which is not refused.
            return False
    if known.recipient and sending.follows_rows(known.recipient):
        return False
    batch.recipients[key] = known._replace(room=known.room.minus(Amount(1, signal.value_size)))
    return batch.add_signal(BatchedSignal(signal, known, call, sending.may_repeat))


def _look(sending: Sending, known: Allowance, call: NewTask | None) -> Allowance:
    """Raises as the signal would outside a block."""
    tenant = sending.store.tenant(known.tenant_id)
    if call is not None:
        recipient, line = tenant.effects.entity(unique_of(call).key).call, line_of_entity(unique_of(call).key)
    else:
        recipient = find_recipient(sending.store, known.tenant_id, known.task_id, "", sending.within)
        require_unfinished(recipient)
        line = recipient.line
    room = Amount(MAX_UNREAD, MAX_UNREAD_BYTES)
    if sending.within is None:
        room = room_for(sending.signal, tenant, line, recipient)
    return known._replace(line=line, recipient=recipient, room=room)


def store_batched_signals(store: Store, runtime: TaskRuntime, signals: Sequence[BatchedSignal], within: object) -> None:
    """Store the signals of a block. Safe to repeat."""
    by_line = defaultdict(list)
    for one in signals:
        by_line[one.known.tenant_id, one.known.line].append(one)
    waiting = []
    for own in by_line.values():
        waiting += own[0 if within is not None else _write_to_window(store, runtime, own) :]
    if not waiting:
        return
    _route_repeated(store, waiting)
    for one in waiting:
        one.may_repeat = True
    enqueue_tasks(store, runtime, [_delivery(runtime, one) for one in waiting], within)
    for tenant_id, task_id in {one.known[:2] for one in waiting if within is None and one.call is None}:
        store.tenant(tenant_id).effects.keep_inbox_open(task_id)


def _write_to_window(store: Store, runtime: TaskRuntime, signals: Sequence[BatchedSignal]) -> int:
    """Write the first signals of a line to their task, and return how many. Only a holder finds repetitions."""
    first = signals[0]
    new = list(takewhile(lambda one: not one.may_repeat and one.known.task_id == first.known.task_id, signals))
    if not new:
        return 0
    effects = store.tenant(first.known.tenant_id).effects
    with suppress(TransientError):
        found = effects.entity(unique_of(first.call).key).call if first.call else effects.recipient(first.known.task_id)
        if found is None or not found.has_room_for(first.signal):
            return 0
        new = new[: found.fitting([one.signal for one in new])]
        for one in new:
            one.may_repeat, one.written_to = True, found.task_id
        if effects.deliver(found, [one.signal for one in new]):
            hint_queue(runtime.hints, found.tenant_id, found.queue)
            return len(new)
        for one in new:
            one.written_to = ""
    return 0


def _route_repeated(store: Store, signals: Sequence[BatchedSignal]) -> None:
    """Keep the signals that an entity's call may have already from its next call."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    routes: dict[str, dict[str, str]] = defaultdict(dict)
    for one in signals:
        if one.call and one.written_to:
            routes[one.written_to][route_key(one.call.tenant_id, unique_of(one.call).key, one.signal.signal_id)] = ""
    for task_id, expected in routes.items():
        store.part(MongoResults).swap(expected, task_id, DONE_TTL)


def _delivery(runtime: TaskRuntime, one: BatchedSignal) -> NewTask:
    recipient = one.known.recipient
    if one.call is None:  # One that differs from a waiting signal with its id is stored, so that the holder reports it.
        call = delivery_to(cast("Recipient", recipient), one.signal)
        return replace(call, task_id=f"{call.task_id}:{crc32(f'{one.signal.name}|{one.signal.value}'.encode()):08x}")
    key, delivery_id = unique_of(one.call).key, runtime.entropy.token()
    return entity_delivery(one.call, key, one.signal, delivery_id, is_for_new_call=is_vacant(recipient))
