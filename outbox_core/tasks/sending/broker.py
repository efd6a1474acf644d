"""The outbox's own connections to Redis or RabbitMQ, on which every call has a deadline.

The app's pool has no timeouts by default, and its ordinary calls may hold all of its connections.
"""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, TypeVar

from amqp.exceptions import FrameSyntaxError
from kombu.exceptions import OperationalError

from outbox_core.common.wait_budget import allowed_broker_wait, counted_wait
from outbox_core.tasks.deadlines import Deadline, deadline_s
from outbox_core.tasks.internals import watch_connection
from outbox_core.tasks.waits import NoAnswerError, NotTakenError, reason_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.tasks.waits import Wait

_T = TypeVar("_T")

_DRIVERS = frozenset({"redis", "amqp"})
_SOCKET_TIMEOUTS = ("socket_timeout", "socket_connect_timeout", "read_timeout", "write_timeout")
_RECONNECT = {"interval_start": 0.2, "interval_step": 0.2}
_RECONNECT_ROUNDS = 4
"""The attempts are counted, because a broker that refuses a password is never silent."""

_PROBE = "outbox.probe"
_VERIFIED_S = 0.1
"""An answer counts for this long, so that a loop of calls does not wait for one before each."""


class Broker:
    """One process's connections to an app's broker. It uses at most `broker_pool_limit` at a time."""

    def __init__(self, app: Any) -> None:
        given = app.conf.broker_transport_options or {}
        seconds = deadline_s(app.outbox.settings.limits.op_timeout, given.get("socket_timeout"))
        # These only end a thread that nothing waits for any more. Shorter ones would make every call wait.
        timeouts = {name: max(2 * seconds, given.get(name) or 0) for name in _SOCKET_TIMEOUTS}
        connect_timeout = max(2 * seconds, app.conf.broker_connection_timeout or 0)
        limit = app.conf.broker_pool_limit
        self.connection = app.connection_for_write()
        """The app's settings for the broker. The outbox never opens it."""
        self.driver = self.connection.get_transport_cls().driver_type
        self.deadline = Deadline("the broker", seconds, self._probe)
        self._template = app.connection_for_write(connect_timeout=connect_timeout, transport_options=timeouts)
        self._turns = threading.Semaphore(limit) if limit else None
        self._max_idle = limit or 1
        self._idle: deque[Any] = deque()

    def call(self, function: Callable[[Any, Wait], _T], *, verify: bool = False, retry: bool = True) -> _T:
        """Call a function with an open connection, in another thread. Raises its error, or OperationalError.

        With `verify`, the broker must first answer on that connection, so that a message is rarely left in a silent
        one, from which it could be lost or arrive beside its retry. With `retry`, a refused connection is tried again,
        and every failure of the broker raises NotTakenError.
        """

        def run(wait: Wait) -> _T:
            try:
                connection = self._idle_connection(verify=verify) or self._open(_RECONNECT_ROUNDS if retry else 0)
            except self._errors as error:
                raise (NoAnswerError if retry else OperationalError)(reason_of(error)) from error
            try:
                with _closed_on_error(connection):
                    result = function(connection, wait)
            except (NotTakenError, FrameSyntaxError):  # Py-amqp raises the second for a header that it cannot encode.
                raise
            except self._errors as error:
                if not retry:
                    raise OperationalError(reason_of(error)) from error
                raise (NotTakenError if wait.is_answered else NoAnswerError)(reason_of(error)) from error
            if wait.is_answered:
                connection.outbox_answered_at = time.monotonic()
            self._keep(connection)
            return result

        with self._turn():
            return self.deadline.call(run)

    def is_at(self, host: object, port: object) -> bool:
        """Return whether the broker has this address."""
        return (self.connection.hostname, self.connection.port or self.connection.transport.default_port) == (
            host,
            port,
        )

    def close(self) -> None:
        """Close the idle connections without waiting for the broker, and stop probing it."""
        self.deadline.close()
        self._close_idle()

    def ping(self, connection: Any) -> None:
        """Wait for an answer on the socket that publishes."""
        if self.driver == "redis":
            ping_redis(connection.default_channel)
        else:
            connection.default_channel.basic_qos(0, 0, a_global=False)  # It has an answer, and changes nothing.
        connection.outbox_answered_at = time.monotonic()

    def confirm(self, connection: Any) -> None:
        """Wait until RabbitMQ has read the messages of a connection. Unlike Redis, it does not answer a message."""
        if self.driver == "amqp":
            self.ping(connection)
            connection.outbox_confirmed_at = time.monotonic()

    def wait_out_alarm(self, connection: Any) -> None:
        """Wait until RabbitMQ has no resource alarm, by publishing an empty message that no queue receives.

        During an alarm, RabbitMQ answers on a connection until that publishes, and then holds the message. If that
        were a call, it would be stored, and run twice after the alarm.
        """
        confirmed_at = getattr(connection, "outbox_confirmed_at", -math.inf)
        if self.driver == "amqp" and time.monotonic() - confirmed_at > _VERIFIED_S:
            with suppress(*connection.channel_errors):  # The user may lack the permission.
                connection.Producer(auto_declare=False).publish("", routing_key=_PROBE)
                self.confirm(connection)

    @property
    def _errors(self) -> tuple[type[Exception], ...]:
        known = self.connection
        return (OperationalError, *known.connection_errors, *known.channel_errors, *known.recoverable_connection_errors)

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Wait until fewer calls than the limit are in progress. A silence ends those, and so this wait too."""
        if self._turns is None:
            yield
            return
        allowed_s = max(allowed_broker_wait(self.deadline.seconds), 0)
        with counted_wait():
            has_turn = self._turns.acquire(timeout=None if allowed_s == math.inf else allowed_s)
        if not has_turn:
            raise NotTakenError("all connections to the broker are in use")
        try:
            yield
        finally:
            self._turns.release()

    def _idle_connection(self, *, verify: bool) -> Any:
        """Return the connection that was used last, or None. If it fails, the older ones are closed too."""
        connection = self._take()
        if connection is not None and verify and time.monotonic() - connection.outbox_answered_at > _VERIFIED_S:
            try:
                self.ping(connection)
            except self._errors:
                connection.collect()
                self._close_idle()
                return None
        return connection

    def _open(self, rounds: int) -> Any:
        """Return a new connection on which the broker has answered. Each of the further `rounds` tries every URL."""
        connection = self._template.clone()
        watch_connection(connection)
        with _closed_on_error(connection):
            connection.ensure_connection(max_retries=rounds * max(len(connection.alt), 1), **_RECONNECT)
            self.ping(connection)
        self._template = connection.clone()  # It begins with the URL that has answered.
        return connection

    def _take(self) -> Any:
        with suppress(IndexError):
            return self._idle.pop()
        return None

    def _keep(self, connection: Any) -> None:
        if len(self._idle) < self._max_idle:
            self._idle.append(connection)
        else:
            connection.collect()

    def _close_idle(self) -> None:
        while (connection := self._take()) is not None:
            connection.collect()

    def _probe(self) -> None:
        """Wait until the broker takes messages. An idle connection is tried first, because opening one may be slow."""
        connection = self._idle_connection(verify=True) or self._open(rounds=1)
        with _closed_on_error(connection):
            self.wait_out_alarm(connection)
        self._keep(connection)


@contextmanager
def _closed_on_error(connection: Any) -> Iterator[None]:
    try:
        yield
    except BaseException:
        connection.collect()
        raise


def ping_redis(channel: Any) -> None:
    """Wait for Redis to answer a write that changes nothing. A refusal is an answer too.

    Redis still answers PING while it pauses writes for a failover, and `channel.client` has a socket of its own.
    """
    with suppress(channel.ResponseError), channel.conn_or_acquire() as client:
        client.zrem(channel.unacked_index_key, _PROBE)


def broker_of(app: Any) -> Broker | None:
    """Return this process's connections, or None if the app has no outbox, or a broker of another kind."""
    if not hasattr(app, "outbox_broker"):
        return None
    broker: Broker = app.outbox_broker.get()
    return broker if broker.driver in _DRIVERS else None
