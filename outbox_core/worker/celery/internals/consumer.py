"""Patches and private names of Celery's consumer, its steps and remote control."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import kombu.utils.functional
from celery import bootsteps
from celery.worker import state
from celery.worker.consumer import Connection, Control, Events, Gossip, Heart, Mingle, Tasks
from celery.worker.consumer.delayed_delivery import DelayedDelivery
from celery.worker.control import Panel
from kombu.exceptions import OperationalError

from outbox_core.worker.celery.broker import retries_refusals

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_logger = logging.getLogger("outbox.dispatcher")

_ACCESS_REFUSED = 403
_NOT_FOUND = 404
_RESOURCE_LOCKED = 405
_LISTEN_RETRY_S = 5
_BROKER_STEPS = (Connection, Events, Mingle, Gossip, Tasks, Control, Heart, DelayedDelivery)


def survive_outages(consumer: Any, flush: Callable[[Any], None]) -> None:
    """Keep a worker's pool and its steps working when the broker's connection is lost.

    `flush` is given the pool's `flush`, which it replaces.
    """
    if consumer.pool.flush is not None:
        consumer.pool.flush = partial(flush, consumer.pool.flush)
    pool = getattr(consumer.pool, "_pool", None)
    if track := getattr(pool, "_track_child_process", None):
        vars(pool)["_track_child_process"] = partial(_track_unless_exited, track)
    if consumer.pool.is_green:
        _yield_between_attempts()
    on_lost = consumer.on_connection_error_after_connected
    consumer.on_connection_error_after_connected = partial(_close_lost_connection, consumer, on_lost)
    for step in consumer.steps:
        if isinstance(step, bootsteps.ConsumerStep):
            step.stop = partial(_stop_consuming, step.stop)
            step.shutdown = partial(_stop_consuming, step.shutdown)
        elif isinstance(step, Control) and step.is_green:
            step.box.loop = partial(_listen_or_retry, step, step.box.loop)
        elif isinstance(step, Control):
            step.start = partial(_listen_or_retry, step, step.start)


def wrap_consumer_start(consumer: Any, start_step: Callable[..., None], run_loop: Callable[..., None]) -> None:
    """Replace `start` of Celery's steps that wait for the broker, and its loop. Each wrapper is given the original.

    The connection joins the event loop only after those steps, because they read from it themselves.
    """
    for step in consumer.steps:
        if isinstance(step, (Mingle, Gossip)):
            step.start = partial(_reconnect_if, _is_expired, step.start)
        if isinstance(step, _BROKER_STEPS) and not isinstance(step, Connection):
            step.start = partial(_start_or_reconnect, step.start)
        if isinstance(step, _BROKER_STEPS):
            step.start = partial(start_step, partial(_reconnect_if, _is_refused, step.start))
    consumer.connect = lambda: consumer.connection_for_read(heartbeat=consumer.amqheartbeat)
    consumer.loop = partial(run_loop, partial(_reconnect_if, _is_refused, partial(_register_and_loop, consumer.loop)))


def _reconnect_if(
    may_pass: Callable[[Exception, Any], bool], call: Callable[..., None], consumer: Any, *args: Any
) -> None:
    """Make a call, and report a channel error that `may_pass` as a lost connection. Celery would exit."""
    try:
        call(consumer, *args)
    except consumer.channel_errors as error:
        if may_pass(error, consumer):
            raise ConnectionAbortedError(str(error)) from error
        raise


def _is_expired(error: Exception, _consumer: Any) -> bool:
    """Return whether RabbitMQ has deleted a step's temporary queue, as it does if a silence delays its consumer."""
    return _has_code(error, _NOT_FOUND)


def _is_refused(error: Exception, consumer: Any) -> bool:
    """Return whether RabbitMQ refuses a permission or a queue whose node is down, and the worker retries that."""
    return (_has_code(error, _ACCESS_REFUSED) or _has_code(error, _NOT_FOUND)) and retries_refusals(consumer)


def _start_or_reconnect(start: Callable[[Any], None], consumer: Any) -> None:
    """Kombu wraps the error of a connection that it opens on demand, and Celery would exit for the wrapper."""
    try:
        start(consumer)
    except OperationalError as error:
        if isinstance(error.__cause__, consumer.connection_errors + consumer.channel_errors):
            raise error.__cause__ from None
        raise


@contextmanager
def recording_repeated(timer: Any, entries: list[Any]) -> Iterator[None]:
    """Append the repeating timers that this thread starts in the block. Another thread may start some meanwhile."""
    call_repeatedly = timer.call_repeatedly
    thread = threading.get_ident()

    def record(*args: Any, **options: Any) -> Any:
        entry = call_repeatedly(*args, **options)
        if threading.get_ident() == thread:
            entries.append(entry)
        return entry

    timer.call_repeatedly = record
    try:
        yield
    finally:
        timer.call_repeatedly = call_repeatedly


def _register_and_loop(loop: Callable[..., None], consumer: Any, *args: Any) -> None:
    if consumer.hub is not None:
        consumer.connection.register_with_event_loop(consumer.hub)
    loop(consumer, *args)


def wrap_connecting(consumer: Any, wrap: Callable[..., Any]) -> None:
    """Replace the method that opens each connection of a consumer by `wrap`, whose first argument is the original."""
    consumer.ensure_connected = partial(wrap, consumer.ensure_connected)


def wrap_cold_shutdown(consumer: Any, wait: Callable[..., None], cancel: Callable[..., None]) -> None:
    """Replace the methods with which a cold shutdown waits for tasks and cancels them. Each is given the original."""
    worker = consumer.controller
    worker.wait_for_soft_shutdown = partial(wait, worker.wait_for_soft_shutdown)
    for name in ("cancel_active_requests", "cancel_all_unacked_requests"):  # Celery has renamed the second.
        if hasattr(consumer, name):
            setattr(consumer, name, partial(cancel, getattr(consumer, name)))


def request_termination() -> None:
    """Set the flag that makes the worker's loop end with a cold shutdown."""
    state.should_terminate = True


def _listen_or_retry(control: Any, listen: Callable[[Any], None], consumer: Any) -> None:
    """Call `listen`, which declares the worker's queue for remote control, and again later if a silence prevented that.

    After a partition, RabbitMQ holds the exclusive queue for the previous connection until that times out, and Celery
    would exit. At the first connection, the lock means that another worker has the same name. The queue can also
    expire before it is consumed. A gevent worker listens on a connection of its own, which Celery does not reopen.
    """
    try:
        listen(consumer)
    except (*consumer.channel_errors, *consumer.connection_errors) as error:
        if _has_code(error, _RESOURCE_LOCKED) and consumer.restart_count:
            _logger.warning(
                "RabbitMQ still holds this worker's previous queue for remote control; trying again shortly"
            )
        elif _has_code(error, _NOT_FOUND) or (control.is_green and isinstance(error, consumer.connection_errors)):
            _logger.warning("remote control was interrupted; trying again shortly: %r", error)
        else:
            raise
        again = (_listen_again, control, consumer, consumer.connection)
        consumer.timer.call_after(_LISTEN_RETRY_S, consumer.call_soon, again)


def _has_code(error: Exception, code: int) -> bool:
    return any(getattr(one, "code", None) == code for one in (error, error.__cause__))


def _listen_again(control: Any, consumer: Any, connection: Any) -> None:
    if connection is not None and consumer.connection is connection and consumer.blueprint.state == bootsteps.RUN:
        control.stop(consumer)
        control.start(consumer)


def _close_lost_connection(consumer: Any, handle: Callable[[Exception], None], error: Exception) -> None:
    """Call Celery's `handle`. Closing a lost Redis connection that holds unacked messages raises AttributeError."""
    connection = consumer.connection
    connection.channel_errors += (AttributeError,)
    handle(error)
    connection._closed = True  # Before Celery 5.7, its heartbeat timer would open it again, in the event loop.
    consumer.connection = None  # Celery 5.6 keeps the lost one.


def _stop_consuming(stop: Callable[[Any], None], consumer: Any) -> None:
    """Call `stop` of a step such as Gossip, which asks the worker's connection for the errors that it may ignore.

    After a loss there is none, so the step is given an unopened one.
    """
    if consumer.connection is not None:
        stop(consumer)
        return
    consumer.connection = consumer.conninfo.clone()
    consumer.connection.channel_errors += (AttributeError,)
    try:
        stop(consumer)
    finally:
        consumer.connection = None


def _track_unless_exited(track: Callable[[Any, Any], None], process: Any, hub: Any) -> None:
    """Call the pool's `track`, which fails for a process whose exit the pool has noticed but not yet collected."""
    exited = hasattr(process, "_sentinel_poll") and process._sentinel_poll is None
    if not exited:
        track(process, hub)


def _yield_between_attempts() -> None:
    """Let greenlets run while kombu waits to reconnect. It imported `sleep` before Celery patched that function."""
    setattr(kombu.utils.functional, "sleep", time.sleep)  # noqa: B010 - kombu does not export it


@contextmanager
def flushing_events_with(events: Any, flush: Callable[[], None]) -> Iterator[None]:
    """Let the events that are sent in the block call `flush`, instead of being published in the loop's next turn."""
    original = events.on_send_buffered
    events.on_send_buffered = flush
    try:
        yield
    finally:
        events.on_send_buffered = original


def wrap_command(wrap: Callable[..., Any], name: str, *aliases: str) -> None:
    """Replace a remote control command by `wrap`, whose first argument is the original."""
    Panel.data.update(dict.fromkeys((name, *aliases), partial(wrap, Panel.data[name])))
