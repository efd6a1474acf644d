"""Patches of py-amqp, and of the steps that use it, which keep a worker from waiting for a silent RabbitMQ."""

from __future__ import annotations

import socket
import time
from contextlib import suppress
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.worker.consumer import Control, Events, Tasks

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.tasks.waits import WatchedSocket
    from outbox_core.worker.celery.publishing import Publisher

_REPLY_CHECK_S = 0.5
_STALLED_REPLIES_S = 60
"""The first reply to remote control opens a connection, which takes many round trips on a slow broker."""
_BASIC_QOS = (60, 10)


def guard_amqp_connection(connection: Any, limit_s: Callable[[], float]) -> None:
    """Make an unopened connection count as lost if it awaits a reply, and no byte moves for `limit_s`.

    That limit may change. The connection must also be given to `watch_connection`.
    """
    connection.create_transport = partial(_guarded_amqp_transport, connection.create_transport, limit_s)


def _guarded_amqp_transport(create: Callable[[], Any], limit_s: Callable[[], float]) -> Any:
    transport = create()
    base = transport.Connection
    transport.Connection = type(base.__name__, (_GuardedAMQP, base), {"limit_s": staticmethod(limit_s)})
    if not transport.client.heartbeat:  # Otherwise Celery's loop reads from the connection for events.
        transport.implements = transport.implements.extend(heartbeats=False)
    return transport


class _GuardedAMQP:
    """Mixed into py-amqp's connection."""

    limit_s: Callable[[], float]
    watched_socket: WatchedSocket
    _transport: Any

    def Transport(self, *args: Any, **options: Any) -> Any:  # noqa: N802 - py-amqp's name
        """Let a read time out within a frame, as at its start. Otherwise the event loop spins until the rest comes."""
        transport = super().Transport(*args, **options)  # type: ignore[misc]
        read = transport._read
        transport._read = lambda size, _initial=False: read(size, initial=True)
        return transport

    def drain_events(self, timeout: float | None = None) -> Any:
        """A wait for a reply calls this without a timeout."""
        drain = super().drain_events  # type: ignore[misc]
        if timeout is not None:
            return drain(timeout)
        started_at = time.monotonic()
        while time.monotonic() - max(started_at, self.watched_socket.moved_at) < self.limit_s():
            with suppress(TimeoutError):
                return drain(_REPLY_CHECK_S)
        with suppress(AttributeError, OSError):  # It may be closed already.
            self._transport.sock.shutdown(socket.SHUT_RDWR)  # Later calls fail at once, and the event loop notices.
        raise ConnectionAbortedError("the broker does not answer")

    def collect(self) -> None:
        """Ending a TLS session would wait for the broker."""
        if self._transport is not None:
            self._transport._shutdown_transport = lambda: None
        super().collect()  # type: ignore[misc]


def guard_amqp_steps(consumer: Any, create_publisher: Callable[..., Publisher]) -> None:
    """Keep events, replies to remote control and changes of the prefetch count from waiting for RabbitMQ."""
    for step in consumer.steps:
        if isinstance(step, Events):
            step.start = partial(_start_events, step.start, create_publisher)
            step._close = partial(_close_events, step._close)
        elif isinstance(step, Control):
            node = step.box.node
            step.start = partial(_start_replies, step.start, create_publisher, node, node.reply)
        elif isinstance(step, Tasks):
            step.start = partial(_start_tasks, step.start)


def _start_events(start: Callable[[Any], None], create_publisher: Callable[[str], Publisher], consumer: Any) -> None:
    """Only the publisher's thread may use the connection, so it has no heartbeats, as in Celery 5.5."""
    heartbeat = consumer.amqheartbeat
    consumer.amqheartbeat = 0
    try:
        start(consumer)
    finally:
        consumer.amqheartbeat = heartbeat
    events = consumer.event_dispatcher
    events.connection.get_heartbeat_interval = lambda: 0  # Kombu's method would reconnect.
    events.outbox_publisher = create_publisher("Celery's events")
    events._publish = partial(_publish_event, events.outbox_publisher, events._publish)


def _publish_event(publisher: Publisher, publish: Callable[..., None], event: Any, *args: Any, **options: Any) -> None:
    """Celery 5.5 empties a list of events after this call. Only a retry opens a lost connection again."""
    publisher.submit(publish, copy(event), *args, **{**options, "retry": True})


def _close_events(close: Callable[[Any], Any], consumer: Any) -> Any:
    events = consumer.event_dispatcher
    if events is not None and events.connection is not None and hasattr(events, "outbox_publisher"):
        connection = events.connection
        events.connection = None
        events.enabled = False
        events.outbox_publisher.finish(connection.close)
    return close(consumer)


def _start_replies(
    start: Callable[[Any], None],
    create_publisher: Callable[..., Publisher],
    node: Any,
    reply: Callable[..., None],
    consumer: Any,
) -> None:
    """Each connection gets a new publisher, because the previous one may wait for a dead socket."""
    publisher = create_publisher("replies to remote control", stalled_s=_STALLED_REPLIES_S)
    node.reply = partial(publisher.submit, reply)
    start(consumer)


def _start_tasks(start: Callable[[Any], None], consumer: Any) -> None:
    """The loop changes the prefetch count for each task with an ETA. Py-amqp ignores a reply that nothing awaits."""
    start(consumer)
    channel = consumer.task_consumer.channel
    channel.basic_qos = lambda *arguments: channel.send_method(_BASIC_QOS, "lBb", arguments)
