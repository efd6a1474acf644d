"""A kombu producer that publishes through the outbox's own connections, and so has a deadline."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kombu.exceptions import OperationalError
from kombu.messaging import Producer
from kombu.serialization import dumps

from outbox_core.tasks.internals import is_pooled_producer
from outbox_core.tasks.sending.broker import broker_of
from outbox_core.tasks.serialization import call_serializer
from outbox_core.tasks.waits import NotTakenError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.tasks.sending.broker import Broker
    from outbox_core.tasks.waits import Wait

SENT_HEADERS = "outbox_sent_headers"
"""The option of a stored message that holds the headers of its first attempt, including its ETA and expiry."""

UNANSWERED = "outbox_unanswered"
"""The option of a stored message that has been sent once without an answer."""

_SHOWN_ARGUMENTS = ("argsrepr", "kwargsrepr")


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
