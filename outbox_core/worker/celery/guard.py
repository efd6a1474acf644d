"""Give each connection that a worker's consumer opens the protection against silence that its broker needs."""

from __future__ import annotations

import math
import threading
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.internals import watch_connection
from outbox_core.worker.celery.broker import is_pyamqp, is_redis, retries_refusals
from outbox_core.worker.celery.internals.amqp import guard_amqp_connection, guard_amqp_steps
from outbox_core.worker.celery.internals.consumer import wrap_connecting
from outbox_core.worker.celery.internals.kombu_redis import guard_redis_connection, guard_redis_replies
from outbox_core.worker.celery.internals.redis_py import redis_error
from outbox_core.worker.celery.publishing import Publisher
from outbox_core.worker.celery.silence import BrokerSilence, may_wait
from outbox_core.worker.celery.unacked import StoredCopies

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.worker.celery.feeder import PoolFeeder

_URGENT_REPLY_S = 5.0
_REPLY_S = 30.0
_TCP_TIMEOUT_S = 900.0
"""About how long Linux repeats a packet. Without a `socket_timeout`, Celery tries the next URL only after that."""


class BrokerGuard:
    """Guards the connections for tasks, events and remote control. Create it in the thread of the event loop."""

    def __init__(self, feeder: PoolFeeder) -> None:
        self._feeder = feeder
        self._consumer = consumer = feeder.consumer
        self._loop_thread = None if consumer.hub is None else threading.get_ident()
        self._silences: dict[object, BrokerSilence] = {}
        self._copies = StoredCopies(consumer.app)
        wrap_connecting(consumer, self._connect)
        if is_redis(consumer.conninfo):
            guard_redis_replies(consumer)
        elif is_pyamqp(consumer.conninfo):
            guard_amqp_steps(consumer, Publisher)

    def close(self) -> None:
        """Send the acknowledgements that Redis lacks, and hand over the unfinished messages that it has no copy of."""
        for silence in list(self._silences.values()):
            silence.finish_writes()
        self._copies.close()

    def _connect(self, connect: Callable[[Any], Any], connection: Any) -> Any:
        watch_connection(connection)
        if is_redis(connection):
            silence_of = partial(self._silence_of, connection)
            guard_redis_connection(connection, silence_of, partial(self._fail_over_if_due, connection))
        elif is_pyamqp(connection):
            guard_amqp_connection(connection, partial(self._reply_limit_s, connection))
            if retries_refusals(self._consumer):  # Kombu gives up at once if RabbitMQ refuses the password.
                connection.recoverable_connection_errors += connection.connection_errors + connection.channel_errors
        with may_wait():
            return connect(connection)

    def _silence_of(self, connection: Any) -> BrokerSilence:
        """Return the state of the Redis server that a connection uses now."""
        server = (connection.hostname, connection.port) if _has_alternatives(connection) else None
        if server not in self._silences:
            errors = connection.get_transport_cls().connection_errors
            self._silences.setdefault(server, BrokerSilence(errors, self._copies))
        return self._silences[server]

    def _fail_over_if_due(self, connection: Any) -> None:
        """Raise the error that makes Celery reconnect, and so try its other URLs."""
        if connection is not self._consumer.connection or not _has_alternatives(connection):
            return
        limit_s = 0 if connection.transport_options.get("socket_timeout") else _TCP_TIMEOUT_S
        if self._silence_of(connection).duration_s() > limit_s:
            error = redis_error(connection.connection_errors, "ConnectionError")
            raise error("the broker does not answer")

    def _reply_limit_s(self, connection: Any) -> float:
        """Return how long this thread may wait for RabbitMQ's reply before the connection counts as lost."""
        if self._feeder.is_stopping() or threading.get_ident() == self._loop_thread:
            return _URGENT_REPLY_S
        if not connection.connected:  # Celery sets no time limit for a gevent worker's handshake.
            return _URGENT_REPLY_S
        events = self._consumer.event_dispatcher
        if events is not None and events.connection is connection:  # RabbitMQ blocks it during a resource alarm.
            return math.inf
        return _REPLY_S


def _has_alternatives(connection: Any) -> bool:
    """Return whether Celery chooses among several URLs. Sentinel's client finds its server by itself."""
    return len(connection.alt) > 1 and connection.transport_cls != "sentinel"
