"""`outbox.signal`: find the way by which a signal reaches its task. `delivering.py` stores it."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import Id, as_id, require_event_id, require_id
from outbox_core.common.payload import require_json, to_json
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import current_tenant, tenants_to_search
from outbox_core.engine.workflows.signal_lines import delivery_call, entity_delivery, line_of_entity
from outbox_core.engine.workflows.steps import Signal, require_name
from outbox_core.errors import (
    AccessDeniedError,
    CallEndedError,
    EffectNotFoundError,
    TransientError,
    UnreachableError,
)
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.outbox_base import OutboxBase
from outbox_core.tasks.sending.block import current_batch, flush_enclosing_signals
from outbox_core.tasks.sending.joining import check_outside_transactions, transaction_of
from outbox_core.tasks.sending.outgoing import Outgoing, is_made_by_task, send_once
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.signals.batching import send_to_entity, send_to_task
from outbox_core.tasks.signals.delivering import CancelledRecipientError, Sending
from outbox_core.tasks.signals.targets import Signature, target_of, with_call
from outbox_core.tasks.sql.merged import followed
from outbox_core.tasks.sql.rows import (
    SqlSignal,
    encode_calls,
    encode_signal,
    is_sql_transaction,
    text_of_ordering_key,
    text_of_signals,
    text_of_unique_key,
    texts_about,
    texts_of_keys,
)
from outbox_core.tasks.sql.waiting_rows import awaiting_relay
from outbox_core.tasks.threads import check_thread_lookup
from outbox_core.tasks.unstored import Unstored, Waits, find_unstored, store_batched

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable
    from datetime import timedelta

    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.workflows.steps import Recipient

    _NewSending = Callable[[Signal, Container[str]], Sending]


@dataclass
class Asking:
    """Learns where the signal of an `ask` has gone."""

    may_repeat: bool
    sending: Sending | None = None


def _after_batches(rows: Iterable[str]) -> Iterable[str]:
    """Return the rows of a signal, once the relay can no longer put it ahead of buffered ones."""
    flush_enclosing_signals()
    return rows


class SignalMethods(OutboxBase):
    """Sends signals."""

    def signal(
        self,
        task_id: Id | Signature,
        name: str,
        value: object = None,
        *,
        signal_id: Id | None = None,
        tenant: Id | None = None,
        session: object = None,
    ) -> bool | None:
        """Send a JSON value to a task's `self.step.wait_for` or `receive`, now or in the current or given transaction.

        ```python
        result = fulfil.delay(17)
        outbox.signal(result.id, "approved", "ada")
        ```

        A repeated `signal_id` adds nothing. `tenant` is needed if several have this task id, or for another named
        tenant's chosen id. Raises EffectNotFoundError, InboxFullError, or CallEndedError if the task has ended or
        closed its inbox.

        The signature of a task with `unique_until="finished"` stands for its call, which is started if necessary.

        Returns True if the task has this signal, False if a different one with its `signal_id` came first, and None if
        that is unknown, as in a transaction or batch. A task that signals a call which is being cancelled gets False.
        """
        return self._signal(target_of(task_id, tenant), name, value, signal_id, tenant, session=session)

    def _signal(
        self,
        target: str | NewTask,
        name: str,
        value: object,
        signal_id: Id | None,
        tenant: Id | None,
        *,
        session: object = None,
        asking: Asking | None = None,
    ) -> bool | None:
        runtime = self.runtime
        if is_made_by_task():
            identity = (target if isinstance(target, str) else unique_of(target).key, tenant, signal_id or value)
            send = partial(self._signal, target, name, value, signal_id, tenant, session=session, asking=asking)
            call = Outgoing[bool | None](f"the signal {name!r}", lambda: identity, send, lambda had: had, session)
            return send_once(call)
        may_repeat = asking.may_repeat if asking else signal_id is not None
        signal_id = runtime.entropy.token() if signal_id is None else as_id(signal_id)
        require_event_id(signal_id, "signal_id")
        require_json(value, "the signal's value", runtime.limits.max_event_bytes)
        text = json.dumps(to_json(value, "the signal's value"), ensure_ascii=False)
        signal = Signal(signal_id, require_name(name, "a signal's name"), text, is_question=asking is not None)
        tenant_id = None if tenant is None else require_id(as_id(tenant), "tenant")
        if isinstance(target, str):
            check_thread_lookup(runtime.checks, target, tenant)
        if is_replaying():
            return None
        within = transaction_of(session, self)
        if within is None:
            check_outside_transactions(self, [signal.name])
        sending = partial(self._sending, within=within, asking=asking, may_repeat=may_repeat)
        with self._limited_waits(), runtime.spans.signal(tenant_id or current_tenant.get(), signal) as signal:
            if isinstance(target, str):
                return self._store_signal(SqlSignal(target, signal, tenant_id, current_tenant.get()), within, sending)
            return self._signal_entity(target, with_call(signal, target), within, sending)

    def _sending(
        self, signal: Signal, checked: Container[str], *, within: object, asking: Asking | None, may_repeat: bool
    ) -> Sending:
        """This opens the store, which a sender that has only PostgreSQL does not reach."""
        sending = Sending(self.store, self.runtime, signal, within, may_repeat)
        if self._has_sql_calls:
            sending.follows_rows = partial(self._has_rows_for, checked)
        if asking:
            asking.sending = sending
        return sending

    def _has_rows_for(self, checked: Container[str], task: Recipient) -> bool:
        """Look for the rows of a task's signals, except by the texts that the sender has `checked` already."""
        of_entity = [text_of_ordering_key(line_of_entity(task.unique_key))] if task.unique_key else []
        texts = [text for text in (text_of_signals(task.task_id), *of_entity) if text not in checked]
        return bool(texts and self._rows_wait(texts))

    def _signal_entity(self, call: NewTask, signal: Signal, within: object, sending: _NewSending) -> bool | None:
        texts = []
        if self._has_sql_calls or is_sql_transaction(within):
            key, delivery_id = unique_of(call).key, self.runtime.entropy.token()

            def delivery() -> NewTask:
                return entity_delivery(call, key, signal, delivery_id)

            def rows() -> Iterable[str]:
                return _after_batches(encode_calls([delivery()]))

            if self._stored_in_sql(within, rows):
                return None
            texts = [*texts_of_keys([call]), text_of_ordering_key(line_of_entity(key))]
            if within is None:
                is_in_sql = self._stored_behind_rows(texts, rows, can_wait=True)
            else:  # A MongoDB transaction cannot add a row.
                is_in_sql = False if self._rows_wait(texts) is False else None
            if is_in_sql is None:
                flush_enclosing_signals(within)
                enqueue_tasks(self.store, self.runtime, [awaiting_relay(delivery())], within)
            if is_in_sql is not False:
                return None
        return send_to_entity(sending(signal, texts), call)

    def _store_signal(self, sent: SqlSignal, within: object, sending: _NewSending) -> bool | None:
        store_batched(sent.task_id)

        def rows() -> Iterable[str]:
            return _after_batches([encode_signal(sent)])

        if self._stored_in_sql(within, rows):
            return None
        searched = tenants_to_search(sent.task_id, sent.tenant_id)
        texts = list(dict.fromkeys(text for tenant_id in searched for text in texts_about(sent.task_id, tenant_id)))
        if within is None and self._stored_behind_rows(texts, rows):
            return None
        send = partial(
            send_to_task, sending(sent.signal, texts if within is None else ()), sent.tenant_id, sent.task_id
        )
        try:
            with suppress(EffectNotFoundError):
                return send()
            found = (find_unstored(self.store, self._rows_wait, sent.task_id, tenant_id) for tenant_id in searched)
            unstored = next(filter(None, found), None)
            # It may have been stored since the first read.
            return send() if unstored is None else self._send_ahead(sent, unstored, within, send)
        except CancelledRecipientError:
            if current_attempt.get():
                return False  # A called task that outlasts its cancelled caller must not fail.
            raise
        except EffectNotFoundError:
            if within is None and isinstance(self._waiting_rows.error, UnreachableError):  # It may be there.
                raise UnreachableError(str(self._waiting_rows.error)) from None
            raise

    def _send_ahead(
        self, sent: SqlSignal, unstored: Unstored, within: object, send: Callable[[], bool | None]
    ) -> bool | None:
        """Send a signal to a call that is not stored yet. Its delivery takes the same way as the call."""
        first = unstored.first
        delivery = delivery_call(first.tenant_id or current_tenant.get(), sent.task_id, first.queue, sent.signal)
        batch, attempt = current_batch.get(), current_attempt.get()
        match unstored.waits:
            case Waits.IN_BLOCK if batch and batch.add_behind(delivery, within):
                return None
            case Waits.FOR_OUTCOME if attempt and attempt.capture(delivery):
                return None
            case Waits.FOR_RELAY if within is None:
                if self._stored_behind_rows(
                    texts_about(first.ids[0], first.tenant_id or None), lambda: [encode_signal(sent)]
                ):
                    return None
                return send()
            case Waits.FOR_COMMIT | Waits.IN_CANVAS if within is not None:
                enqueue_tasks(self.store, self.runtime, [delivery], within)
                return None
            case Waits.IN_CANVAS:
                enqueue_tasks(self.store, self.runtime, [delivery])
                return None
            case Waits.AFTER_FAILURE:
                raise CallEndedError(f"task {sent.task_id} was {unstored.waits}, so it takes no signals")
            case _:
                advice = "signal it in the same transaction, or later"
                raise EffectNotFoundError(f"task {sent.task_id} is {unstored.waits}; {advice}")

    def _has_unrelayed_signal(self, effect: Effect, unique_key: str, overdue: timedelta) -> bool:
        """Return whether a signal for a task may wait for the relay. For a role that may not ask, none does.

        A signal can have the id of a call that the relay has merged into the task. Such a task knows only that it has
        other ids, so it waits for every row from before its timeout, which was `overdue` ago.
        """
        from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

        texts = [text_of_signals(effect.task_id)]
        if unique_key:
            texts += [text_of_ordering_key(line_of_entity(unique_key)), text_of_unique_key(unique_key)]
        waits = self._rows_wait(texts)
        if waits is False and unique_key and self._has_sql_calls:
            try:
                has_other_ids = followed(self.store.part(MongoResults), effect.effect_id, effect.tenant_id) is not None
                return has_other_ids and self._sql_calls.has_row_older_than(overdue)
            except TransientError as error:  # The table may be missing, if the application has never used it.
                return isinstance(error, UnreachableError)
        if waits is not None:
            return waits
        if isinstance(self._waiting_rows.error, AccessDeniedError):
            self._waiting_rows.report(self.runtime, "step.wait_for times out")
            return False
        self._waiting_rows.warn(self.runtime, "step.wait_for does not time out")
        return True

    async def asignal(
        self,
        task_id: Id | Signature,
        name: str,
        value: object = None,
        *,
        signal_id: Id | None = None,
        tenant: Id | None = None,
        session: object = None,
    ) -> bool | None:
        """Like `signal`, without blocking the event loop. `session` may belong to an AsyncMongoClient."""

        def send(usable: object) -> bool | None:
            return self.signal(task_id, name, value, signal_id=signal_id, tenant=tenant, session=usable)

        return await self._in_thread(send, transaction_of(session, self))
