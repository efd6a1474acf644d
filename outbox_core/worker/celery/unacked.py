"""Keep the messages safe that Redis has handed to this worker, but has not recorded as unacknowledged.

Redis removes a message from its queue when a worker receives it, and the worker then writes kombu's record. If an error
of that write were raised, the message would be lost, and so would another one after each reconnection. The writes that
Redis has not taken are therefore repeated.

Meanwhile, a copy of each such message is kept in MongoDB. The copy is a call of `outbox.publish`, and takes the place
of Redis's record: it is due after the visibility timeout, or when the worker shuts down. It is revoked when Redis
records the message or the worker acknowledges it.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from celery.app.task import Context

from outbox_core.common.ids import task_key
from outbox_core.common.redaction import redact_text
from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.errors import InvalidInputError, OutboxError, TransientError
from outbox_core.tasks.canvas.collecting import relayed
from outbox_core.tasks.current import Canvas, Message
from outbox_core.tasks.internals import publisher, serializer_name
from outbox_core.tasks.sending.broker import SENT_HEADERS
from outbox_core.tasks.sending.postponed import own_queue, store_postponed
from outbox_core.tasks.sending.routing import delivered_queue
from outbox_core.worker.celery.intake import request_fields

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.model.effect import NewTask

_logger = logging.getLogger("outbox.dispatcher")

_RETRY_S = 0.5

_PASSED_ON = ("eta", "argsrepr", "kwargsrepr")
_NOT_FIXED = ("compression", "argsrepr", "kwargsrepr")
"""The body is encoded again. The arguments' reprs are options, so that listings hide them."""


class _Write(NamedTuple):
    call: Callable[[], object]
    message: object = None
    """The message that the call adds to the record, if it does."""


class UnackedWrites:
    """One channel's writes. Those of one message stay in order, and must be safe to repeat.

    `call_or_skip` makes a call unless the broker is silent, and returns whether it did. `copies` keeps the
    messages that are not recorded yet.
    """

    def __init__(self, call_or_skip: Callable[[Callable[[], object]], bool], copies: StoredCopies) -> None:
        self._call_or_skip = call_or_skip
        self._copies = copies
        self._waiting: dict[str, list[_Write]] = {}
        """The writes that Redis has not taken, by delivery tag."""
        self._refused_tags: set[str] = set()
        self._has_warned = False
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        self._retrying = threading.Lock()
        self._retrier = Loop("repeating acknowledgements", self._retry, on_demand=True)
        self._retrier.start()

    def has_refused_message(self) -> bool:
        """Return whether this worker has a message that Redis has refused to record. It must then take no more."""
        return bool(self._refused_tags)

    def add(self, tag: str, call: Callable[[], object], message: object) -> None:
        """Record a message that has been received."""
        self._write(tag, _Write(call, message), replaces=False)

    def requeue(self, tag: str, call: Callable[[], object]) -> None:
        """Move a message from the record back to its queue."""
        self._write(tag, _Write(call), replaces=False)

    def remove(self, tag: str, call: Callable[[], object]) -> None:
        """Remove a message from the record. If that still lacks the message, it need not be added any more."""
        self._copies.release(tag)
        self._write(tag, _Write(call), replaces=True)

    def finish(self) -> None:
        """Try the waiting writes for the last time."""
        self._retrier.stop()
        with self._retrying:
            for tag in list(self._waiting):
                while tag in self._waiting and self._retry_first(tag):
                    pass
            with self._lock:
                self._waiting.clear()

    def _write(self, tag: str, write: _Write, *, replaces: bool) -> None:
        with self._lock:
            is_first = tag not in self._waiting
        if is_first and self._attempt(tag, write):
            return
        if write.message is not None:
            self._copies.keep(tag, write.message)
        with self._lock:
            earlier = [] if replaces else self._waiting.get(tag, [])
            self._waiting[tag] = [*earlier, write]
        self._retrier.wake()

    def _retry(self) -> float:
        """Make the waiting writes, up to the first that fails."""
        with self._retrying:
            while self._waiting:
                with self._lock:
                    tag = next(iter(self._waiting))
                if not self._retry_first(tag):
                    return _RETRY_S
        self._has_warned = False
        return IDLE

    def _retry_first(self, tag: str) -> bool:
        """Try a message's first waiting write. The message then goes last, so that it delays no other."""
        write = self._waiting[tag][0]
        is_written = self._attempt(tag, write)
        if is_written and write.message is not None:
            self._copies.release(tag)
        with self._lock:
            rest = [one for one in self._waiting.pop(tag) if not (is_written and one is write)]
            if rest:
                self._waiting[tag] = rest
        return is_written

    def _attempt(self, tag: str, write: _Write) -> bool:
        """Make a write, and return whether Redis has taken it. A refusal lasts until then, also through a silence."""
        try:
            is_written = self._call_or_skip(write.call)
        except Exception as error:  # noqa: BLE001 - any error is possible while another thread closes the channel
            self._warn(error)
            is_written = False
            if write.message is not None:
                self._refused_tags.add(tag)
        if is_written or write.message is None:
            self._refused_tags.discard(tag)
        return is_written

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            _logger.warning("Redis has not recorded the receipt or acknowledgement of a message; retrying: %s", error)
        self._has_warned = True


class StoredCopies:
    """One worker's copies. A thread of their own writes them, so that a slow MongoDB delays no message."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._messages: dict[str, Any] = {}
        """The kombu messages that need a copy, by delivery tag."""
        self._calls: dict[str, NewTask] = {}
        """The copies that may be in MongoDB, by delivery tag."""
        self._stored_tags: set[str] = set()
        self._writing = threading.Lock()
        self._writer = Loop("storing messages that Redis has not recorded", self._write, on_demand=True)
        self._writer.start()

    def keep(self, tag: str, message: Any) -> None:
        """Store a copy of a message soon."""
        self._messages[tag] = message
        self._writer.wake()

    def release(self, tag: str) -> None:
        """Revoke a message's copy soon, if it has one."""
        if self._messages.pop(tag, None) is not None:
            self._writer.wake()

    def close(self) -> None:
        """Make the copies that are still needed due now, and revoke the others."""
        self._writer.stop()
        with self._writing:
            for tag, message in self._messages.copy().items():
                self._publish_soon(tag, message)
            try:
                self._revoke_released()
            except OutboxError as error:
                _logger.warning("a message's copy in MongoDB cannot be revoked, so its task may run twice: %s", error)

    def _write(self) -> float:
        with self._writing:
            for tag, message in self._messages.copy().items():
                try:
                    self._store(tag, message)
                except TransientError:
                    raise
                except Exception as error:  # noqa: BLE001 - `close` reports it, if the message still needs a copy then
                    _logger.debug("a message cannot be stored: %s", type(error).__name__)
            self._revoke_released()
        return IDLE

    def _store(self, tag: str, message: Any) -> None:
        """Store a message's copy. A repeated attempt uses the same id, because the first may have been written."""
        app = self._app
        if not app.outbox.settings.uses_mongo:
            raise InvalidInputError("MongoDB is not configured")
        if tag not in self._calls:
            call = relayed(Canvas(app, own_queue(app)), _as_call(app, message))
            self._calls[tag] = replace(call, due=timedelta(seconds=message.channel.visibility_timeout), may_exist=True)
        if tag not in self._stored_tags:
            store_postponed(app, self._calls[tag])
            self._stored_tags.add(tag)

    def _revoke_released(self) -> None:
        for tag in self._calls.keys() - self._messages.copy().keys():
            call = self._calls[tag]
            self._app.outbox.revoke(call.task_id, tenant=call.tenant_id)
            del self._calls[tag]
            self._stored_tags.discard(tag)

    def _publish_soon(self, tag: str, message: Any) -> None:
        task_id = message.properties.get("correlation_id")
        try:
            self._store(tag, message)
            call = self._calls[tag]
            self._app.outbox.run_now(task_key(call.tenant_id, call.task_id), by="worker", why="it has shut down")
        except Exception as error:  # noqa: BLE001 - decoders are user code, and the message may not be a task's
            if tag not in self._stored_tags:
                reason = redact_text(repr(error))
                _logger.error("Redis has no copy of the message %s, and it cannot be stored: %s", task_id, reason)  # noqa: TRY400 - a traceback could show its arguments
                return
        _logger.warning("Redis has no copy of the message %s, so a worker will publish it again", task_id)


def _as_call(app: Any, received: Any) -> Message:
    """Return the call that sends the same message to the queue that it came from."""
    queue = delivered_queue(app, received.delivery_info)
    if queue is None:
        raise InvalidInputError("it was sent to several queues or workers")
    fields = request_fields(received, None)
    options = {
        **Context(fields).as_execution_options(),
        **{name: fields.get(name) for name in _PASSED_ON},
        "headers": None,
        SENT_HEADERS: {name: value for name, value in received.headers.items() if name not in _NOT_FIXED},
        "priority": fields["delivery_info"]["priority"],
        "queue": queue,
        "serializer": serializer_name(received.content_type),
    }
    given = {name: value for name, value in options.items() if value is not None}
    return Message(fields["task"], fields["args"], fields["kwargs"], given, publisher(app))
