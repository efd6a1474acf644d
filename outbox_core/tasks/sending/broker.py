"""The outbox's own connections to Redis or RabbitMQ, on which every call has a deadline.

The app's pool has no timeouts by default, and its ordinary calls may hold all of its connections.
"""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from kombu.exceptions import OperationalError
from kombu.messaging import Producer
from kombu.serialization import dumps

from outbox_core.tasks.deadlines import Deadline, NoAnswerError, deadline_s, transfer_s
from outbox_core.tasks.internals import is_pooled_producer

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_T = TypeVar("_T")

SENT_HEADERS = "outbox_sent_headers"
"""The option of a stored message that holds the headers of its first attempt, including its ETA and expiry."""

_DRIVERS = frozenset({"redis", "amqp"})
_SOCKET_TIMEOUTS = ("socket_timeout", "socket_connect_timeout", "read_timeout", "write_timeout")
_RECONNECT = {"interval_start": 0.2, "interval_step": 0.2}
_SHOWN_ARGUMENTS = ("argsrepr", "kwargsrepr")
_MAX_IDLE = 10
_VERIFIED_S = 0.1
"""An answer counts for this long, so that a loop of calls does not wait for one before each."""


class Broker:
    """One process's connections to an app's broker."""

    def __init__(self, app: Any) -> None:
        given = app.conf.broker_transport_options or {}
        seconds = deadline_s(app.outbox.settings.limits.op_timeout, given.get("socket_timeout"))
        # These only end a thread that nothing waits for any more. Shorter ones would make every call wait.
        timeouts = dict.fromkeys(_SOCKET_TIMEOUTS, 2 * seconds)
        self.connection = app.connection_for_write()
        """The app's settings for the broker. The outbox never opens it."""
        self.driver = self.connection.get_transport_cls().driver_type
        self.deadline = Deadline("the broker", seconds, self._probe)
        self._template = app.connection_for_write(connect_timeout=2 * seconds, transport_options=timeouts)
        self._idle: deque[Any] = deque()

    def call(
        self, function: Callable[[Any], _T], *, verify: bool = False, retry: bool = True, extra_s: float = 0.0
    ) -> _T:
        """Call a function with an open connection, in another thread. Raises its error, or OperationalError.

        With `verify`, the broker must first answer on that connection, so that a message is rarely left in a silent
        one, from which it could be lost or arrive beside its retry. With `retry`, a refused connection is tried again.
        """

        def run(require_caller: Callable[[], None]) -> _T:
            connection = self._open(require_caller, verify=verify, retry=retry)
            try:
                _ = connection.default_channel  # Opening it may wait.
                require_caller()
                result = function(connection)
                require_caller()
            except BaseException:
                connection.collect()
                raise
            self._keep(connection)
            return result

        return self.deadline.call(run, extra_s)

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

    def _close_idle(self) -> None:
        while (connection := self._take()) is not None:
            connection.collect()

    def _open(self, require_caller: Callable[[], None], *, verify: bool, retry: bool) -> Any:
        while (connection := self._take()) is not None:
            try:
                if verify and time.monotonic() - getattr(connection, "outbox_answered_at", 0) > _VERIFIED_S:
                    self.ping(connection)
            except connection.connection_errors + connection.channel_errors:
                connection.collect()
                require_caller()
            else:
                return connection
        connection = self._template.clone()
        max_retries = None if retry else 0
        return connection.ensure_connection(lambda *_: require_caller(), max_retries=max_retries, **_RECONNECT)

    def _take(self) -> Any:
        with suppress(IndexError):
            return self._idle.pop()
        return None

    def _keep(self, connection: Any) -> None:
        if len(self._idle) < _MAX_IDLE:
            self._idle.append(connection)
        else:
            connection.collect()

    def ping(self, connection: Any) -> None:
        """Wait for an answer on a connection."""
        if self.driver == "redis":
            connection.default_channel.client.ping()
        else:
            connection.default_channel.basic_qos(0, 0, a_global=False)  # It has an answer, and changes nothing.
        connection.outbox_answered_at = time.monotonic()

    def _probe(self) -> None:
        """Replace the idle connections, which may never answer again. With several URLs, try each."""
        self._close_idle()
        connection = self._template.clone()
        connection.ensure_connection(max_retries=2 * len(connection.alt), interval_start=0, interval_step=0)
        if self.driver == "amqp":
            self._require_no_alarm(connection)
        self._template = connection.clone()
        self._keep(connection)

    def _require_no_alarm(self, connection: Any) -> None:
        """During a resource alarm, RabbitMQ answers on a connection until that publishes. This message has no queue."""
        try:
            with suppress(*connection.channel_errors), connection.channel() as channel:
                Producer(channel, auto_declare=False).publish("", routing_key="outbox.probe")  # type: ignore[no-untyped-call]
        except BaseException:
            connection.collect()
            raise


class BoundedProducer(Producer):
    """Publishes through `Broker.call`. Celery's signals and the serializer still run in the caller's thread.

    RabbitMQ does not answer a message, so its connection is always verified, except for notices, which have no `retry`.
    With `verify`, a message also counts as published only once RabbitMQ has read it.
    """

    def __init__(self, broker: Broker, *, verify: bool = False, retry: bool = True) -> None:
        super().__init__(broker.connection, auto_declare=False)  # type: ignore[no-untyped-call]
        self.broker = broker
        self._verify = verify or (retry and broker.driver == "amqp")
        self._retry = retry
        self._confirms = verify and broker.driver == "amqp"
        self.headers: dict[str, Any] = {}
        """The headers of its message, once the publish signal's receivers have run."""
        self.fixed_headers: Mapping[str, Any] = {}
        """The headers of an earlier attempt, which replace those that the receivers set this time."""

    def stored_options(self) -> dict[str, Any]:
        """Return the options with which `outbox.publish` repeats the last message's headers, including its eta."""
        return {SENT_HEADERS: {name: value for name, value in self.headers.items() if name not in _SHOWN_ARGUMENTS}}

    def publish(self, body: Any, **options: Any) -> Any:  # type: ignore[override]
        """Publish a message. Raises OperationalError, which is a NoAnswerError after the deadline."""
        if not options.get("content_type"):
            serialized = dumps(body, options.pop("serializer", None))  # type: ignore[no-untyped-call]
            options["content_type"], options["content_encoding"], body = serialized
        may_retry = options.pop("retry", False)
        self.headers = options["headers"] = {**(options.get("headers") or {}), **self.fixed_headers}

        def send(connection: Any) -> Any:
            try:
                sent = connection.Producer(auto_declare=False).publish(body, **options)
                if self._confirms:
                    self.broker.ping(connection)  # RabbitMQ answers only after it has read the message.
            except TimeoutError as error:
                raise NoAnswerError(str(error)) from error
            except connection.recoverable_connection_errors + connection.recoverable_channel_errors as error:
                raise _InterruptedError(str(error)) from error
            return sent

        # Kombu's own retries would continue after the deadline, and publish a message that was reported as failed.
        call = partial(self.broker.call, send, retry=self._retry, extra_s=transfer_s(len(body)))
        try:
            if may_retry:
                with suppress(_InterruptedError):
                    return call(verify=self._verify)
            return call(verify=self._verify or may_retry)
        except _InterruptedError as error:
            raise OperationalError(str(error)) from error.__cause__


class _InterruptedError(OperationalError):
    """An open connection has failed, as one does that the broker closed while it was idle."""


def broker_of(app: Any) -> Broker | None:
    """Return this process's connections, or None if the app has no outbox, or a broker of another kind."""
    if not hasattr(app, "outbox_broker"):
        return None
    broker: Broker = app.outbox_broker.get()
    return broker if broker.driver in _DRIVERS else None


def bounded_producer(app: Any, given: Any = None, *, verify: bool = False, retry: bool = True) -> Any:
    """Return a producer with a deadline in place of `given`, unless that has one, or is the caller's own."""
    broker = broker_of(app)
    if broker is None or isinstance(given, BoundedProducer):
        return given
    if given is not None and not is_pooled_producer(app, given):
        return given
    return BoundedProducer(broker, verify=verify, retry=retry)
