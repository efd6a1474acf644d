"""The outbox's own connections to Redis or RabbitMQ, on which every call has a deadline.

The app's pool has no timeouts by default, and its ordinary calls may hold all of its connections. `BoundedProducer` is
a kombu producer that publishes through the outbox's connections instead.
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
from kombu.messaging import Producer
from kombu.serialization import dumps

from outbox_core.common.wait_budget import allowed_broker_wait, counted_wait
from outbox_core.tasks.internals import is_pooled_producer, watch_connection
from outbox_core.tasks.serialization import call_serializer
from outbox_core.tasks.waits import Deadline, NoAnswerError, NotTakenError, deadline_s, reason_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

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

SENT_HEADERS = "outbox_sent_headers"
"""The option of a stored message that holds the headers of its first attempt, including its ETA and expiry."""

UNANSWERED = "outbox_unanswered"
"""The option of a stored message that has been sent once without an answer."""

_SHOWN_ARGUMENTS = ("argsrepr", "kwargsrepr")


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
        """Close each connection once it is idle, without waiting for the broker, and stop probing it."""
        self.deadline.close()
        self._max_idle = 0  # A connection that is still in use is then closed by `_keep`.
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
        """Make a connection idle, and close one if more than the limit are idle."""
        self._idle.append(connection)  # It is added before the check, so that a concurrent `close` cannot miss it.
        if len(self._idle) > self._max_idle and (surplus := self._take()) is not None:
            surplus.collect()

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


class BoundedProducer(Producer):
    """Publishes through `Broker.call`. Celery's signals and the serializer still run in the caller's thread.

    RabbitMQ does not answer a message, so with `verify`, one counts as published only once RabbitMQ has read it.
    """

    def __init__(self, broker: Broker, *, verify: bool = False, retry: bool = True) -> None:
        super().__init__(broker.connection, auto_declare=False)  # type: ignore[no-untyped-call]
        self.broker = broker
        self._verify = verify
        self._retry = retry
        self.headers: dict[str, Any] = {}
        """The headers of its message, once the publish signal's receivers have run."""
        self.fixed_headers: Mapping[str, Any] = {}
        """The headers of an earlier attempt, which replace those that the receivers set this time."""

    def stored_options(self, error: NotTakenError) -> dict[str, Any]:
        """Return the options with which `outbox.publish` repeats the message that has just failed."""
        headers = {name: value for name, value in self.headers.items() if name not in _SHOWN_ARGUMENTS}
        return {SENT_HEADERS: headers, **({UNANSWERED: True} if error.may_have_arrived else {})}

    def publish(self, body: Any, **options: Any) -> Any:  # type: ignore[override]
        """Publish a message. Raises as `Broker.call` does."""
        if not options.get("content_type"):
            serialized = call_serializer(dumps, body, options.pop("serializer", None))
            options["content_type"], options["content_encoding"], body = serialized
        # Kombu's own retries would continue after the deadline, and publish a message that was reported as failed.
        may_retry = options.pop("retry", False)
        declared = options.pop("declare", None) or ()
        self.headers = options["headers"] = {**(options.get("headers") or {}), **self.fixed_headers}

        def send(connection: Any, wait: Wait) -> Any:
            producer = connection.Producer(auto_declare=False)
            for entity in declared:
                producer.maybe_declare(entity)
            if self._verify:
                self.broker.wait_out_alarm(connection)
            if not wait.begin_sending():
                return None
            sent = producer.publish(body, **options)
            if self._verify:
                self.broker.confirm(connection)
            return sent

        if may_retry and not self._verify:
            try:
                return self.broker.call(send, retry=self._retry)
            except NotTakenError:
                raise
            except OperationalError:
                pass  # The broker may have closed the connection while it was idle.
        return self.broker.call(send, verify=self._verify or may_retry, retry=self._retry)


def bounded_producer(app: Any, given: Any = None, *, verify: bool = False, retry: bool = True) -> Any:
    """Return a producer with a deadline in place of `given`, unless that has one, or is the caller's own."""
    broker = broker_of(app)
    if broker is None or isinstance(given, BoundedProducer):
        return given
    if given is not None and not is_pooled_producer(app, given):
        return given
    return BoundedProducer(broker, verify=verify, retry=retry)


def with_producer(options: Mapping[str, Any], producer: Any) -> dict[str, Any]:
    """Return the options of a call that `producer` publishes, and that is stored if a BoundedProducer fails.

    Celery must not retry such a call as well, because it would repeat a message that may have arrived.
    """
    no_retry = {"retry": False} if isinstance(producer, BoundedProducer) else {}
    return {**options, **no_retry, "producer": producer}
