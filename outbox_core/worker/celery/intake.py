"""Store the broker messages that have tags or whose task has a limit, key or batch, and acknowledge them only then."""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from celery.worker import state, strategy

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import task_bot_id
from outbox_core.common.limits import MAX_CANVAS_BYTES
from outbox_core.engine.run.loop import POLL_S
from outbox_core.engine.run.pool import PoolCall
from outbox_core.tasks.internals import serializer_name
from outbox_core.tasks.sending.received import Received
from outbox_core.tasks.sending.routing import delivered_queue
from outbox_core.tasks.sending.tags import SENT_TAGS, received_tags
from outbox_core.tasks.serialization import encode_message
from outbox_core.worker.celery.beat_entries import check_beat_call, is_from_beat

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.run.pool import Pool

_MAX_AT_ONCE = 100
_MAX_CRASHES = 3
_TIME_LIMIT_S = 120.0
_logger = logging.getLogger("outbox.dispatcher")


class _Waiting(NamedTuple):
    message: Received
    acknowledge: Callable[[], None]
    run_as_message: Callable[[], None]


class Intake:
    """Key functions are application code, so the pool stores the calls. One group at a time keeps their order."""

    def __init__(self, consumer: Any, pool: Pool) -> None:
        self._consumer = consumer
        self._pool = pool
        self._waiting: list[_Waiting] = []
        self._lock = threading.Lock()
        self._crashes = 0

    def receive(self, task: Any, handle: Callable[..., None], message: Any, body: Any, ack: Any, *rest: Any) -> None:
        """Take a message, or pass it to Celery's handler."""
        if is_from_beat(message.headers or {}):
            with suppress(Exception):  # Celery's handler reports a malformed message.
                check_beat_call(task, request_fields(message, body))
        run_as_message = partial(handle, message, body, ack, *rest)
        received = self._read(task, message, body) if self._must_store(task, message) else None
        if received is None:
            run_as_message()
            return
        with self._lock:
            self._waiting.append(
                _Waiting(received, partial(ack, _logger, self._consumer.connection_errors), run_as_message)
            )
            if len(self._waiting) == 1:
                self._submit()

    def _must_store(self, task: Any, message: Any) -> bool:
        service = self._consumer.outbox_service
        if service is None or service.dispatcher is None or task.name.startswith("outbox."):
            return False
        runtime = service.outbox.runtime
        bot_id = task_bot_id(task.name)
        handler = runtime.tasks.get(bot_id)
        if (handler and handler.has_keys) or runtime.quotas(bot_id):
            return True
        if not _tags_of(message):
            return False
        if SENT_TAGS not in (message.headers or {}):  # Its sender may reuse ids, and a stored call would absorb those.
            self._report(task.name, f"its tags are not in the header {SENT_TAGS}")
            return False
        return True

    def _read(self, task: Any, message: Any, body: Any) -> Received | None:
        delivery = message.delivery_info or {}
        queue = delivered_queue(task.app, delivery)
        try:
            fields = request_fields(message, body)
            if fields["id"] in state.revoked:
                return None
            if queue is None:
                self._report(task.name, "it is a broadcast", fields["id"])
                return None
            serializer = serializer_name(message.content_type)
            text = encode_message({**fields, SENT_TAGS: _tags_of(message)}, serializer, MAX_CANVAS_BYTES)
            return Received(task.name, fields["id"], queue, serializer, text)
        except Exception as error:  # noqa: BLE001 - Celery's handler reports a malformed message
            self._report(task.name, f"reading it raised {type(error).__name__}")
            return None

    def _submit(self) -> None:
        messages = [one.message for one in self._waiting[: 1 if self._crashes else _MAX_AT_ONCE]]
        self._pool.submit([PoolCall("store_messages", (messages,), _TIME_LIMIT_S, self._on_stored)])

    def _on_stored(self, problems: Sequence[str] | None) -> None:
        """`problems` is empty after an error of the store, and None if the pool's process has ended."""
        self._crashes = self._crashes + 1 if problems is None and not self._pool.is_stopping() else 0
        if self._crashes > _MAX_CRASHES:
            problems = ["each attempt has failed or ended its process"]
            self._crashes = 0
        if not problems:
            retry = threading.Timer(POLL_S, self._submit)  # Celery clears its own timer when it loses the broker.
            retry.daemon = True
            retry.start()
            return
        with self._lock:
            ended = self._waiting[: len(problems)]
            del self._waiting[: len(problems)]
            if self._waiting:
                self._submit()
        for one, problem in zip(ended, problems, strict=True):
            if problem:
                self._report(one.message.task_name, problem, one.message.task_id)
                self._consumer.call_soon(one.run_as_message)
            else:
                one.acknowledge()

    def _report(self, name: str, reason: str, task_id: str = "") -> None:
        detail = f"task {name}: a broker message is not stored, because {reason}"
        checks_of(self._consumer.app).report(Check.MESSAGE_BYPASSES_OPTIONS, name, detail, example=task_id)


def _tags_of(message: Any) -> Mapping[str, object]:
    return received_tags(message.headers or {}, message.properties or {})


def request_fields(message: Any, body: Any) -> dict[str, Any]:
    """Return the fields of a request, from a message of either of Celery's protocols."""
    payload = message.payload
    headers = message.headers
    if isinstance(payload, dict):
        convert = strategy.hybrid_to_proto2 if "args" in payload else strategy.proto1_to_proto2
        payload, headers, *_ = convert(message, dict(body or payload))
    args, kwargs, embedded = payload
    return {
        **headers,
        **(embedded or {}),
        "args": args,
        "kwargs": kwargs,
        "reply_to": message.properties.get("reply_to"),
        "delivery_info": {"priority": message.properties.get("priority") or None},
    }
