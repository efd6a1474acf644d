"""Messages between workers, through the application's broker.

Celery's remote control is not used, because every worker receives each of its messages, and only in its event loop.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections import deque
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from kombu.entity import Exchange, Queue

from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.tasks.internals import watch_connection
from outbox_core.worker.celery.broker import BOUNDED_OPTIONS, connect_timeout_s

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_log = logging.getLogger("outbox.dispatcher")

_EXCHANGE = "outbox.workers"
_EXCHANGE_TYPES = {"amqp": "direct", "redis": "fanout"}
"""On Redis, a fanout exchange has a channel for each routing key, and stores no message."""

_MAX_QUEUED = 200
_MESSAGE_TTL_S = 5
_RECONNECT_S = 1.0
_LONGEST_RECONNECT_S = 30.0
_CLOSE_S = 0.5
_QUIET_S = 30.0
"""After this long without a message, a worker checks its connections by sending one to itself."""


class BrokerMailbox:
    """A `Mailbox` on Redis or RabbitMQ. With another broker, it never opens."""

    def __init__(self, app: Any) -> None:
        self.is_open = False
        self._app = app
        self._exchange: Any = None
        self._worker_id = ""
        self._on_message: Callable[[bytes], object] = lambda _: None
        self._is_closing = False
        self._failures = 0
        self._producer: Any = None
        self._is_producer_stale = False
        self._queued: deque[tuple[str, bytes]] = deque(maxlen=_MAX_QUEUED)
        self._receiver = Loop("receiving from other workers", self._receive)
        self._sender = Loop("sending to other workers", self._send_queued, on_demand=True)

    def open(self, worker_id: str, on_message: Callable[[bytes], object]) -> None:
        """Start to receive a worker's messages."""
        if self._worker_id:
            return
        self._worker_id = worker_id
        self._on_message = on_message
        if kind := _EXCHANGE_TYPES.get(self._connection().get_transport_cls().driver_type):
            self._exchange = Exchange(_EXCHANGE, type=kind, delivery_mode="transient")  # type: ignore[no-untyped-call]
            self._sender.start()
            self._receiver.start()

    def send(self, worker_id: str, message: bytes) -> None:
        """Queue a message, or drop it while the broker is down."""
        if self.is_open:
            self._queued.append((worker_id, message))
            self._sender.wake()

    def close(self) -> None:
        """Stop the threads. A broker that does not answer delays this only briefly."""
        self._is_closing = True
        self._receiver.stop()
        self.send(self._worker_id, b"")  # It ends the receiver's wait, so that its queue is deleted.
        self._receiver.join(_CLOSE_S)
        self._sender.stop()
        self._sender.join(_CLOSE_S)
        if not self._sender.is_alive():
            self._drop_producer()

    def _connection(self) -> Any:
        """Both directions use the broker from which workers read."""
        options = {**BOUNDED_OPTIONS, "fanout_patterns": True, "confirm_publish": False}
        timeout_s = connect_timeout_s(self._app)
        connection = self._app.connection_for_read(heartbeat=0, connect_timeout=timeout_s, transport_options=options)
        watch_connection(connection)
        return connection

    def _receive(self) -> float:
        try:
            with self._subscription() as connection:
                self._read(connection)
        except Exception as error:  # noqa: BLE001 - each transport has its own errors
            if not (self._failures or self._is_closing):
                _log.warning(
                    "other workers cannot reach this one through the broker; it still finds calls in MongoDB: %r", error
                )
            self._failures += 1
            self._is_producer_stale = True  # RabbitMQ's client notices nothing when it publishes to a dead connection.
        return min(self._failures * _RECONNECT_S, _LONGEST_RECONNECT_S)

    @contextmanager
    def _subscription(self) -> Iterator[Any]:
        key = _routing_key(self._worker_id)
        name = f"{_EXCHANGE}.{key}"
        if self._exchange.type == "direct":  # RabbitMQ may still hold the queue of a connection that was lost.
            name += f".{secrets.token_hex(4)}"
        queue = Queue(  # type: ignore[no-untyped-call]
            name, self._exchange, key, durable=False, exclusive=True, message_ttl=_MESSAGE_TTL_S
        )
        with self._connection() as connection:
            connection.Consumer([queue], no_ack=True, on_message=self._deliver).consume()
            self.is_open = True
            try:
                yield connection
            finally:
                self.is_open = False

    def _read(self, connection: Any) -> None:
        """Deliver messages until the worker stops. Raises TimeoutError if its own message does not arrive."""
        is_checking = False
        while not self._is_closing:
            try:
                connection.drain_events(timeout=_QUIET_S)
            except TimeoutError:
                if is_checking:
                    raise
                is_checking = True
                self.send(self._worker_id, b"")
            else:
                is_checking = False

    def _deliver(self, message: Any) -> None:
        if self._failures:
            _log.warning("other workers can reach this one through the broker again")
        self._failures = 0
        if message.body:
            self._on_message(message.body)

    def _send_queued(self) -> float:
        if self._is_producer_stale:
            self._is_producer_stale = False
            self._drop_producer()
        while self._queued:
            worker_id, message = self._queued.popleft()
            was_connected = self._producer is not None
            try:
                self._publish(worker_id, message)
            except Exception as error:  # noqa: BLE001 - as above
                self._drop_producer()
                if was_connected:  # The broker may have restarted since the last message.
                    self._queued.appendleft((worker_id, message))
                else:
                    _log.debug("messages to other workers were dropped: %r", error)
                    self._queued.clear()
        return IDLE

    def _publish(self, worker_id: str, message: bytes) -> None:
        """The body is binary, so the application's serializers and their settings do not apply."""
        if self._producer is None:
            self._producer = self._connection().Producer(exchange=self._exchange)
        self._producer.publish(
            message, routing_key=_routing_key(worker_id), content_type="application/data", content_encoding="binary"
        )

    def _drop_producer(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            with suppress(Exception):  # The connection may be broken in any way.
                producer.connection.collect()


def _routing_key(worker_id: str) -> str:
    """A host's name may have characters that a broker treats as a pattern."""
    return hashlib.sha256(worker_id.encode()).hexdigest()[:16]
