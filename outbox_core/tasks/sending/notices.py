"""Tell monitors and workers about stored calls. The store has the facts, so a broker's failure is only logged."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.utils.saferepr import saferepr
from kombu.exceptions import OperationalError

from outbox_core.common.process import PerProcess
from outbox_core.common.redaction import redact_arguments, redact_value
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.tasks.display import masked_parameters
from outbox_core.tasks.internals import sent_events
from outbox_core.tasks.sending.broker import BoundedProducer, bounded_producer
from outbox_core.tasks.serialization import read_headers, without_object_ids
from outbox_core.tasks.waits import NoAnswerError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask

_logger = logging.getLogger("outbox.run")

STORED = "outbox_stored"
"""The argument of a `revoke` command which says that its sender has stored the revocation."""

STORED_IDS = "outbox_of_one_tenant"  # Under another name, workers of 0.9.0 would revoke these ids in every tenant.
"""The argument of a `revoke` command that lists the ids which a worker needs to revoke only as ordinary tasks."""


def send_sent_event(task: Any, call: NewTask, args: Any, kwargs: Any, options: Mapping[str, Any]) -> None:
    """Publish `task-sent`, with the caller's producer and retry policy as in Celery. An event loop does not wait."""
    publish = partial(_publish_sent, task, call, _sent_event(task, call, args, kwargs), options)
    if in_event_loop() and not options.get("producer"):
        _event_sender.get().submit(publish)
    else:
        publish()


_event_sender = PerProcess(lambda: ThreadPoolExecutor(1, "outbox-events"))


def _publish_sent(task: Any, call: NewTask, event: dict[str, Any], options: Mapping[str, Any]) -> None:
    app = task.app
    retry = app.conf.task_publish_retry if options.get("retry") is None else options["retry"]
    policy = {**app.conf.task_publish_retry_policy, **(options.get("retry_policy") or {})}
    try:
        with _producer(app, options.get("producer")) as producer:
            dispatcher = _dispatcher(app, producer) if isinstance(producer, BoundedProducer) else sent_events(app)
            dispatcher.publish("task-sent", event, producer, retry=retry, retry_policy=policy)
    except catchable() as error:  # Each transport has its own errors.
        _logger.warning("task %s[%s]: its task-sent event was dropped: %r", task.name, call.task_id, error)


def _sent_event(task: Any, call: NewTask, args: Any, kwargs: Any) -> dict[str, Any]:
    amqp = task.app.amqp
    headers = read_headers(call.message)
    args = redact_arguments(without_object_ids(args or ()), masked_parameters(task.outbox_parameters, headers))
    kwargs = redact_value(without_object_ids(kwargs or {}))
    expires = headers.get("expires")
    if isinstance(expires, float):
        expires = (datetime.now(UTC) + timedelta(seconds=expires)).isoformat()
    queue = StoredQueue.parse(call.queue).name or task.app.conf.task_default_queue
    return {
        "uuid": call.task_id,
        "root_id": headers.get("root_id") or call.task_id,
        "parent_id": headers.get("parent_id"),
        "name": task.name,
        "args": headers.get("argsrepr") or saferepr(tuple(args), amqp.argsrepr_maxsize),
        "kwargs": headers.get("kwargsrepr") or saferepr(kwargs, amqp.kwargsrepr_maxsize),
        "retries": call.retries,
        "eta": headers.get("eta"),
        "expires": expires,
        "queue": queue,
        "exchange": "",
        "routing_key": queue,
    }


def announce_revoked(app: Any, task_ids: Sequence[str], destination: Any, **how: Any) -> None:
    """Add stored revocations to the workers' lists. `Control.broadcast` would wait for a broker that is down."""
    mailbox = app.control.mailbox
    arguments = {"task_id": task_ids, STORED: True, **how}
    command = {"method": "revoke", "arguments": arguments, "destination": destination or None}
    try:
        with _producer(app) as producer:
            exchange = mailbox.exchange
            retry = isinstance(producer, BoundedProducer)
            producer.publish(
                command, exchange=exchange.name, declare=[exchange], serializer=mailbox.serializer, retry=retry
            )
    except catchable() as error:  # Each transport has its own errors.
        _logger.warning("the cancellation is stored, but `inspect revoked` will not list it: %r", error)


def send_run_event(task: Any, kind: str, producer: BoundedProducer, **fields: Any) -> None:
    """Publish an event of a durable run, as `Task.send_event` does. Like the worker's own, it may be dropped."""
    dispatcher = _dispatcher(task.app, producer, task.request.hostname)
    try:
        dispatcher.send(kind, uuid=task.request.id, **fields)
    except NoAnswerError:
        pass  # The silence has been logged once.
    except OperationalError as error:
        _logger.warning("task %s[%s]: its %s event was dropped: %r", task.name, task.request.id, kind, error)


def _dispatcher(app: Any, producer: Any, hostname: str | None = None) -> Any:
    """The app's own dispatcher has a lock, which an ordinary call holds while it waits for the broker."""
    dispatcher = app.events.Dispatcher(producer.connection, hostname, enabled=False, buffer_while_offline=False)
    dispatcher.producer = producer
    dispatcher.enabled = True
    return dispatcher


@contextmanager
def _producer(app: Any, given: Any = None) -> Iterator[Any]:
    """Yield a producer that fails at once if the broker refuses to connect."""
    with app.producer_or_acquire(bounded_producer(app, given, retry=False)) as producer:
        if not isinstance(producer, BoundedProducer):
            producer.connection.ensure_connection(max_retries=0)
        yield producer
