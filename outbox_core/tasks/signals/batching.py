"""Let the signals of an `outbox.batch()` block share their writes.

A block's first signal to a recipient is sent at once, because that costs less than a call in its line, and raises if
the recipient takes no signals. The others are buffered as such calls, for as long as the recipient has room for them.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple, cast

from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.run.running import current_tenant
from outbox_core.engine.workflows.signal_lines import (
    MAX_UNREAD,
    MAX_UNREAD_BYTES,
    Amount,
    entity_delivery,
    line_of_entity,
)
from outbox_core.errors import OutboxError
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.signals.delivering import delivery_to, find_recipient, is_vacant, require_unfinished, room_for

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.steps import Recipient
    from outbox_core.tasks.sending.block import TaskBlock
    from outbox_core.tasks.signals.delivering import Sending


class Allowance(NamedTuple):
    """What a block knows of a recipient. It looks again once the `room` is used up."""

    tenant_id: str
    task_id: str
    recipient: Recipient | None = None
    room: Amount = Amount()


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
        return send_now()
    key = (sending.store, current_tenant.get(), *whom)
    if key in batch.recipients and not sending.signal.is_question and _buffered(batch, key, sending, call):
        return None
    batch.flush_signals()  # It may be for the same task as one of them.
    outcome = send_now()
    if sending.tenant_id:
        batch.recipients[key] = Allowance(sending.tenant_id, sending.task_id)
    return outcome


def _buffered(batch: TaskBlock, key: object, sending: Sending, call: NewTask | None) -> bool:
    signal, known = sending.signal, batch.recipients[key]
    if not batch.takes(sending.store, sending.within):
        return False
    if known.room.signals < 1 or known.room.size < signal.value_size:
        batch.flush_signals()
        try:
            known = _look(sending, known, call)
        except OutboxError:  # Sending it at once retries, and knows a repetition, which is not refused.
            return False
    if call is not None:
        delivery_id, is_for_new_call = sending.runtime.entropy.token(), is_vacant(known.recipient)
        delivery = entity_delivery(call, unique_of(call).key, signal, delivery_id, is_for_new_call=is_for_new_call)
    else:
        delivery = delivery_to(cast("Recipient", known.recipient), signal)
    batch.recipients[key] = known._replace(room=known.room.minus(Amount(1, signal.value_size)))
    return batch.add_behind(delivery, sending.within)


def _look(sending: Sending, known: Allowance, call: NewTask | None) -> Allowance:
    """Raises as the signal would outside a block."""
    tenant = sending.store.tenant(known.tenant_id)
    recipient: Recipient | None
    if call is None:
        task = find_recipient(sending.store, known.tenant_id, known.task_id, "", sending.within)
        require_unfinished(task)
        recipient, line = task, task.line
    else:
        recipient, line = tenant.effects.entity(unique_of(call).key).call, line_of_entity(unique_of(call).key)
    if sending.within is not None:
        return known._replace(recipient=recipient, room=Amount(MAX_UNREAD, MAX_UNREAD_BYTES))
    return known._replace(recipient=recipient, room=room_for(sending.signal, tenant, line, recipient))
