"""Store a signal for a durable task or an entity; see `engine/workflows/signal_lines.py`.

Outside a transaction, it is written to the task's window at once, unless that is full or earlier signals wait in its
line. In a transaction, that write would lock the effect, and with it the grouped writes of workers, for as long as the
caller pleases. So the signal always joins the line.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import task_key
from outbox_core.common.process import PerProcess
from outbox_core.common.reused_ids import ReusedId
from outbox_core.common.system import retry_transient
from outbox_core.common.wait_budget import counted_wait
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.run.running import current_tenant, tenants_to_search
from outbox_core.engine.workflows.signal_lines import (
    MAX_UNREAD,
    MAX_UNREAD_BYTES,
    Amount,
    delivery_call,
    entity_delivery,
    line_of_entity,
)
from outbox_core.errors import (
    CallEndedError,
    ContentionError,
    EffectNotFoundError,
    InboxFullError,
    InvalidInputError,
    OutboxError,
)
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.tasks.sending.reused import has_other_value, read_duplicates
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.signals.routes import choose_call, reroute
from outbox_core.tasks.sql.merged import followed
from outbox_core.tasks.unstored import Waits, find_unstored

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.checks import Checks
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.engine.workflows.steps import Recipient, Signal
    from outbox_core.tasks.runtime import TaskRuntime

_MAX_KNOWN = 1_000

_turns: PerProcess[WeakValueDictionary[tuple[str, str], threading.RLock]] = PerProcess(WeakValueDictionary)
"""The locks of the recipients that are being signalled, by tenant, and task id or the entity's line."""


class CancelledRecipientError(CallEndedError):
    """The task has been revoked, and no worker has ended it yet."""


class _KnownRecipients(dict[tuple[str, str], "Recipient"]):
    """The tasks to which a process has written signals, with the keys of `_turns`. They may have ended since."""

    def __init__(self, _store: Store) -> None:
        super().__init__()


@dataclass
class Sending:
    """One signal on its way, and where it has gone."""

    store: Store
    runtime: TaskRuntime
    signal: Signal
    within: object = None
    """An OutboxTransaction, a session or None."""
    may_repeat: bool = True
    """Whether a task may have the signal already. It cannot have one with a new, random id before the first write."""
    is_late: bool = False
    """Whether the sender can no longer be told that the signal was dropped, so that a check must report it."""
    follows_rows: Callable[[Recipient], bool] = lambda _: False
    """Returns whether earlier signals for a task wait in PostgreSQL, perhaps under its other address."""
    tenant_id: str = ""
    task_id: str = ""
    """The task that has the signal or, if it was sent by id, will get it."""
    delivery_id: str = ""
    """The call in which a signal to a signature waits."""

    def to_task(self, tenant_id: str | None, task_id: str) -> bool | None:
        """Store the signal for a task, and return what `Outbox.signal` does."""
        return self._retrying(tenant_id or current_tenant.get(), task_id, partial(self._to_task, tenant_id, task_id))

    def to_entity(self, call: NewTask) -> bool | None:
        """Like `to_task`, for the signature `call`."""
        self.tenant_id = call.tenant_id
        return self._retrying(call.tenant_id, line_of_entity(unique_of(call).key), partial(self._to_entity, call))

    def _retrying(self, tenant_id: str, whom: str, send: Callable[[], bool | None]) -> bool | None:
        if self.within is not None:
            return send()
        clock, limits = self.runtime.clock, self.runtime.limits

        def in_turn() -> bool | None:
            if self._to_known(tenant_id, whom):
                return True
            with _turn(tenant_id, whom, limits.op_timeout.total_seconds() / 2) if self.may_repeat else nullcontext():
                return send()

        return retry_transient(clock, clock.monotonic() + limits.gap_grace.total_seconds(), in_turn)

    def _to_known(self, tenant_id: str, whom: str) -> bool:
        """Write a new signal to the task that has taken this process's last one. That saves the costly read of it."""
        known = self.store.part(_KnownRecipients)
        if self.may_repeat or (recipient := known.get((tenant_id, whom))) is None:
            return False
        effects = self.store.tenant(tenant_id).effects
        is_first = not self.follows_rows(recipient) and effects.are_lines_empty(recipient.task_id, recipient.unique_key)
        if is_first and self._written(recipient, partial(effects.deliver_new, recipient, self.signal)):
            return True
        known.pop((tenant_id, whom), None)
        return False

    @property
    def _known_id(self) -> str:
        return self.signal.signal_id if self.may_repeat else ""

    def _to_task(self, tenant_id: str | None, task_id: str) -> bool | None:
        try:
            recipient = find_recipient(self.store, tenant_id, task_id, self._known_id, self.within)
        except EffectNotFoundError:
            if self.is_late and self._to_canvas(tenant_id, task_id):
                return None
            raise
        self.tenant_id, self.task_id = recipient.tenant_id, recipient.task_id
        tenant = self.store.tenant(recipient.tenant_id)
        if recipient.has_signal:
            return self._repeated(tenant, recipient)
        awaits_relay = self.follows_rows(recipient)
        if self.within is None and not awaits_relay and recipient.has_room_for(self.signal):
            is_named = (recipient.tenant_id, recipient.task_id) == (tenant_id or current_tenant.get(), task_id)
            return self._write(tenant, recipient, task_id if is_named else "")
        # A relayed signal keeps its place among those to the entity's signature; see `place_relayed`.
        called_at = self.signal.at if self.is_late else None
        delivery = replace(delivery_to(recipient, self.signal), called_at=called_at, awaits_relay=awaits_relay)
        try:
            require_unfinished(recipient)
            if self.within is None:
                room_for(self.signal, tenant, recipient.line, recipient)
        except InvalidInputError:
            if first := self._waiting(tenant, delivery):
                return self._compare(*first)
            raise
        # Once it is stored, the signal is accepted even if the inbox has just closed. It cannot be taken back, because
        # the line's holder may have read it, and another sender of its id may have been told that it is stored.
        self.may_repeat = True
        duplicates = enqueue_tasks(self.store, self.runtime, [delivery], self.within)
        if self.within is None:
            tenant.effects.keep_inbox_open(recipient.task_id)
        if duplicates and (first := self._waiting(tenant, delivery)):
            return self._compare(*first)
        return None  # Another signal with its id may still be delivered before it.

    def _to_canvas(self, tenant_id: str | None, task_id: str) -> bool:
        """Store a relayed signal whose task comes later in a canvas. Returns False if it does not."""
        for searched in tenants_to_search(task_id, tenant_id):
            found = find_unstored(self.store, lambda _: False, task_id, searched)
            if found and found.waits in {Waits.FOR_COMMIT, Waits.IN_CANVAS}:
                delivery = delivery_call(found.first.tenant_id, task_id, found.first.queue, self.signal)
                enqueue_tasks(self.store, self.runtime, [delivery], self.within)
                return True
        return False

    def _to_entity(self, call: NewTask) -> bool | None:
        tenant, key = self.store.tenant(call.tenant_id), unique_of(call).key
        line = line_of_entity(key)
        if self.task_id:  # The last try may have written it there, and that call may have ended since.
            reroute(self.store, call, self.signal.signal_id, "", self.task_id)
        known = self.store.part(_KnownRecipients).get((call.tenant_id, line))
        running = recipient = tenant.effects.entity(key, self._known_id, known.task_id if known else "").call
        if running and running.holds_signal:
            return self._repeated(tenant, running)
        awaits_relay = running is not None and self.follows_rows(running)
        is_direct = self.within is None and not awaits_relay
        if is_direct and (running.has_room_for(self.signal) if running else tenant.effects.are_lines_empty("", key)):
            running_id = running.task_id if running else ""
            chosen = choose_call(self.store, self.runtime, call, self.signal, running_id, may_repeat=self.may_repeat)
            task_id, has_started = chosen
            if has_started:
                self.task_id = task_id
                return True
            if task_id != running_id:
                self.task_id, self.may_repeat = task_id, True
                recipient = tenant.effects.recipient(task_id, signal_id=self.signal.signal_id)
            if recipient and recipient.has_signal:
                return self._repeated(tenant, recipient)
            if recipient and recipient.has_room_for(self.signal):
                return self._write(tenant, recipient, line)
        if self.within is None:
            room_for(self.signal, tenant, line, recipient)
        self.task_id, self.delivery_id = "", self.delivery_id or self.runtime.entropy.token()
        delivery = entity_delivery(call, key, self.signal, self.delivery_id, is_for_new_call=is_vacant(recipient))
        enqueue_tasks(self.store, self.runtime, [replace(delivery, awaits_relay=awaits_relay)], self.within)
        return None

    def _write(self, tenant: Tenant, recipient: Recipient, whom: str) -> bool:
        """Write the signal to a task that has room for it, and remember the task under `whom`, if that is given."""
        is_new, effects = not self.may_repeat, tenant.effects

        def write() -> bool:
            return effects.deliver(recipient, [self.signal]) or (is_new and effects.deliver_new(recipient, self.signal))

        if not self._written(recipient, write):
            raise ContentionError(f"task {recipient.task_id} changed while a signal was being stored")
        if whom:
            known = self.store.part(_KnownRecipients)
            if len(known) >= _MAX_KNOWN:
                known.clear()
            known[recipient.tenant_id, whom] = recipient
        return True

    def _written(self, recipient: Recipient, write: Callable[[], bool]) -> bool:
        """Call `write`. If it raises, the task may have the signal."""
        before = self.may_repeat, self.task_id
        self.may_repeat, self.tenant_id, self.task_id = True, recipient.tenant_id, recipient.task_id
        if not write():
            self.may_repeat, self.task_id = before
            return False
        hint_queue(self.runtime.hints, recipient.tenant_id, recipient.queue)
        return True

    def _repeated(self, tenant: Tenant, recipient: Recipient) -> bool | None:
        """Compare the signal with the task's own of that id. A replaced task may keep only the name."""
        self.task_id = recipient.task_id
        first_value = ""
        if recipient.signal_name == self.signal.name:
            with suppress(OutboxError):  # This read shows only what a majority has.
                tasks = tenant.effects.stored([task_key(recipient.tenant_id, recipient.task_id)]).values()
                received = [one for task in tasks for one in task.signals.values()]
                first_value = next((one.value for one in received if one.signal_id == self.signal.signal_id), "")
        if not first_value:
            tenant.effects.await_majority(recipient)
        return self._compare(recipient.signal_name, first_value)

    def _waiting(self, tenant: Tenant, delivery: NewTask) -> tuple[str, str] | None:
        """Return the name and the value in the stored call that delivers a signal with this id, if there is one."""
        calls = read_duplicates(tenant, [delivery.task_id], self.within, with_message=True)
        if not calls:
            return None
        match read_message(calls[0].message).get("args"):
            case [_task_id, _signal_id, str(name), str(value)]:
                return name, value
            case _:  # It has been moved or erased.
                return "", ""

    def _compare(self, first_name: str, first_value: str) -> bool | None:
        return check_duplicate(self.runtime.checks, self.signal, first_name, first_value, is_late=self.is_late)


@contextmanager
def _turn(tenant_id: str, whom: str, timeout_s: float) -> Iterator[None]:
    """Let the threads of a process signal a task one at a time, because only one of several concurrent writes succeeds.

    That write is conditional, so a thread can safely go ahead once it has waited for `timeout_s`.
    """
    lock = _turns.get().setdefault((tenant_id, whom), threading.RLock())
    with counted_wait():
        has_turn = lock.acquire(timeout=timeout_s)
    try:
        yield
    finally:
        if has_turn:
            lock.release()


def check_duplicate(checks: Checks, signal: Signal, first_name: str, first_value: str, *, is_late: bool) -> bool | None:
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


def room_for(signal: Signal, store: Tenant, line: str, recipient: Recipient | None) -> Amount:
    """Return how much a recipient can still take, or raise InboxFullError if that is less than the signal."""
    limit = Amount(MAX_UNREAD, MAX_UNREAD_BYTES)
    if recipient and not recipient.has_ended:
        limit = limit.minus(Amount(recipient.signals, recipient.size))
    for is_doubted in (False, True):
        room = limit.minus(store.effects.waiting_amount(line, is_doubted=is_doubted))
        if room.signals > 0 and room.size >= signal.value_size:
            return room
    whom = f"task {recipient.task_id}" if recipient else "the entity"
    size = f"{MAX_UNREAD_BYTES // 2**20} MiB"
    raise InboxFullError(f"{whom} takes at most {MAX_UNREAD:,} signals that it has not read, with {size} of values")


def is_vacant(call: Recipient | None) -> bool:
    """Return whether an entity has no call whose cancellation could still affect a new signal."""
    return call is None or call.has_ended


def delivery_to(recipient: Recipient, signal: Signal) -> NewTask:
    """Return the call in which a signal to a stored task's id waits."""
    return delivery_call(recipient.tenant_id, recipient.task_id, recipient.queue, signal, recipient.line)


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


def ended_error(recipient: Recipient) -> CallEndedError:
    """Return the error for a signal to a task that has ended, or is about to."""
    how = "been cancelled" if recipient.was_cancelled else "finished"
    return CallEndedError(f"task {recipient.task_id} has {how}, so it takes no signals")


def require_unfinished(recipient: Recipient) -> None:
    """Raise CallEndedError unless a task takes signals."""
    if not recipient.open or recipient.is_ending:
        raise ended_error(recipient)
    if recipient.is_closed:
        raise CallEndedError(f"task {recipient.task_id} has closed its inbox, so it takes no signals")
    if recipient.is_undone:
        raise CallEndedError(f"task {recipient.task_id} has failed and was undone, so it takes no signals")
    if recipient.revoked:
        raise CancelledRecipientError(f"task {recipient.task_id} has been cancelled, so it takes no signals")
