"""Every patch and private name of Celery, kombu, billiard and redis-py that a worker needs.

Each applies to all supported versions unless it names some. Check them when a new version is released.
"""

from __future__ import annotations

import logging
import signal
import socket
import threading
import time
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from inspect import isgenerator
from typing import TYPE_CHECKING, Any, Protocol

import billiard.pool
import kombu.utils.functional
from billiard.pool import ACK, READY
from celery import bootsteps
from celery.worker.consumer import Connection, Control, Events, Gossip, Heart, Mingle, Tasks
from celery.worker.consumer.delayed_delivery import DelayedDelivery
from celery.worker.control import Panel
from celery.worker.request import Request
from kombu.exceptions import OperationalError
from kombu.transport import TRANSPORT_ALIASES, virtual

from outbox_core.tasks.sending.broker import ping_redis
from outbox_core.worker.celery.broker import retries_refusals

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.tasks.waits import WatchedSocket
    from outbox_core.worker.celery.publishing import Publisher
    from outbox_core.worker.celery.unacked import UnackedWrites

_logger = logging.getLogger("outbox.dispatcher")

_ACCESS_REFUSED = 403
_NOT_FOUND = 404
_RESOURCE_LOCKED = 405
_LISTEN_RETRY_S = 5
_REDIS_TIMEOUT_S = 3
_REPLY_CHECK_S = 0.5
_STALLED_REPLIES_S = 60
"""The first reply to remote control opens a connection, which takes many round trips on a slow broker."""
_BASIC_QOS = (60, 10)
_BROKER_STEPS = (Connection, Events, Mingle, Gossip, Tasks, Control, Heart, DelayedDelivery)
_RESULT_GAP_S = 0.5
"""How long a process may pause while it writes a result that is larger than its pipe."""


class PreforkPool:
    """Wraps the pool of a worker that has an event loop, and may be used only there.

    Celery expects the broker to redeliver whatever the pool drops, but nothing redelivers the dispatcher's work. The
    pool has no public interface to its jobs and pipes.

    A `result` is the pool's record of one job, and `own_results` returns those of the dispatcher's requests. What a
    process is running is taken from its own messages, not from those records.
    """

    def __init__(self, task_pool: Any, hub: Any, own_results: Callable[[], Sequence[Any]]) -> None:
        self._pool = pool = task_pool._pool
        self._hub = hub
        self._own_results = own_results
        self._job_by_pid: dict[int, int] = {}
        self._pid_by_job: dict[int, int] = {}
        handlers = pool._result_handler.state_handlers
        handlers[ACK] = partial(self._on_accepted, handlers[ACK])
        handlers[READY] = partial(self._on_finished, handlers[READY])
        hub.reset = partial(self._keep_partial_reads, hub.reset)
        pool.register_with_event_loop = partial(self._keep_partial_reads, pool.register_with_event_loop)
        pool._on_soft_timeout = partial(self._read_before_limit, pool._on_soft_timeout)
        pool._on_hard_timeout = partial(self._read_before_limit, pool._on_hard_timeout)

    def _read_before_limit(self, apply_limit: Callable[..., None], job: int, *rest: Any) -> None:
        """The event loop fires its timers before it reads, so after a delay it would end a job that has finished."""
        for process in list(self._pool._pool):
            while self._job_by_pid.get(process.pid) == job and self._read_from(process):
                pass
        apply_limit(job, *rest)

    def _read_from(self, process: Any) -> bool:
        """Read what a process has written, as the event loop would. Returns False if there was nothing."""
        read, args = self._hub.readers.get(process.outqR_fd) or (None, ())
        is_partly_read = isgenerator(read)
        try:
            if read is None or not process.outq._reader.poll(_RESULT_GAP_S if is_partly_read else 0):
                return False
            if is_partly_read:
                next(read, None)
            else:
                read(*args)
        except (OSError, EOFError):  # The process has exited.
            self._hub.remove_reader(process.outqR_fd)
            return False
        return True

    def _on_accepted(self, handle: Callable[..., None], job: int, part: Any, at: float, pid: int, *rest: Any) -> None:
        self._job_by_pid[pid] = job
        self._pid_by_job[job] = pid
        if job not in self._pool._cache:
            self._restore_own(job)
        handle(job, part, at, pid, *rest)

    def _on_finished(self, handle: Callable[..., None], job: int, *rest: Any) -> None:
        self._job_by_pid.pop(self._pid_by_job.pop(job, 0), None)
        if job not in self._pool._cache:
            self._restore_own(job)
        handle(job, *rest)

    def _restore_own(self, job: int) -> None:
        """The pool ignores a message about a job that it has forgotten."""
        for result in self._own_results():
            if result._job == job:
                _logger.warning("the worker and its pool disagree: job %d was forgotten by the pool; restoring it", job)
                self.restore(result)

    def _keep_partial_reads(self, function: Callable[..., None], *args: Any) -> None:
        """Finish reading a result that is partly read. Its rest would otherwise be taken for the start of another."""
        readers = {fd: self._hub.readers.get(fd) for fd in self._pool._fileno_to_outq}
        try:
            function(*args)
        finally:
            for fd, reader in readers.items():
                if reader and isgenerator(reader[0]):
                    self._hub.add_reader(fd, reader[0])

    def flush(self, flush: Callable[[], None]) -> list[Any]:
        """Call `flush`, which discards every job that no process has accepted, and return our results that are gone.

        A job that was written to a process is kept, because that process runs it.
        """
        recipients = {result: self.recipient(result) for result in self._own_results()}
        for result, process in recipients.items():
            result._accepted = result._accepted or process is not None
        flush()
        gone = []
        for result in self._own_results():  # A job that ended during the flush may have made room for another.
            result._accepted = bool(result.worker_pids())
            if result._accepted or recipients.get(result) in self._pool._pool:
                self.restore(result)  # Celery 5.5 also forgets the running jobs.
            elif not result.ready():
                result.discard()
                gone.append(result)
        return gone

    # Jobs

    def job_count(self) -> int:
        """Return the number of jobs that are queued or running, including ordinary tasks."""
        return len(self._pool._cache)

    def knows(self, result: Any) -> bool:
        """Return whether the pool has the record of a job."""
        return result._job in self._pool._cache

    def restore(self, result: Any) -> None:
        """Give the pool the record of an unfinished job again."""
        if not result.ready():
            self._pool._cache[result._job] = result

    def is_queued(self, result: Any) -> bool:
        """Return whether a job waits for a process. It does so again if its process exited before accepting it."""
        return result in self._pool.outbound_buffer

    def write_queued(self) -> None:
        """Write the waiting jobs to free processes now. The event loop would first poll the pipe of every process."""
        pool = self._pool
        if pool.outbound_buffer and self._hub.consolidate_callback is not None:
            free = sorted(pool._all_inqueues - pool._busy_workers - pool._active_writes)
            self._hub.consolidate_callback(free[: len(pool.outbound_buffer)])

    def unqueue(self, result: Any) -> None:
        """Remove a job that waits for a process, and free its slot."""
        self._pool.outbound_buffer.remove(result)
        result.discard()
        self._pool._putlock.release()

    def recipient(self, result: Any) -> Any:
        """Return the process that a job was written to, unless the pool has replaced it."""
        if self.is_queued(result) or result._write_to not in self._pool._pool:
            return None
        return result._write_to

    def is_running(self, result: Any, process: Any) -> bool:
        """Return whether a process of the pool has accepted this job last, and has not finished it."""
        return process in self._pool._pool and self._job_by_pid.get(process.pid) == result._job

    # Processes

    def is_idle(self, process: Any) -> bool:
        """Return whether a process has finished the last job that it accepted."""
        return process.pid not in self._job_by_pid

    def kill(self, process: Any) -> None:
        """Kill a process. The pool replaces it, and queues a job that it had not accepted again."""
        self._pool.terminate_job(process.pid, signal.SIGKILL)

    def forget_exited(self) -> None:
        """Drop what is known about jobs that will never finish."""
        pids = {process.pid for process in self._pool._pool}
        self._job_by_pid = {pid: job for pid, job in self._job_by_pid.items() if pid in pids}
        self._pid_by_job = {job: pid for pid, job in self._job_by_pid.items()}

    def unread_processes(self) -> list[Any]:
        """Return the processes whose messages the event loop does not wait for."""
        return [process for process in self._pool._pool if process.outqR_fd not in self._hub.readers]

    def read_again(self, process: Any) -> None:
        """Make the event loop wait for the messages of a process."""
        self._pool._fileno_to_outq[process.outqR_fd] = process
        self._hub.add_reader(process.outqR_fd, self._pool.handle_result_event, process.outqR_fd)

    def wrongly_busy_processes(self) -> list[Any]:
        """Return the processes that are given no job, although they have none."""
        recipients = {result._write_to for result in self._pool._cache.values()}
        busy = [process for process in self._pool._pool if process.inqW_fd in self._pool._busy_workers]
        return [process for process in busy if self.is_idle(process) and process not in recipients]

    def free(self, process: Any) -> None:
        """Let the pool give a process its next job."""
        self._pool._busy_workers.discard(process.inqW_fd)


def accepting_process(pool: Any, result: Any, pid: int) -> Any:
    """Return the process that has just accepted a job of Celery's prefork pool, with or without an event loop."""
    process = getattr(result, "_write_to", None)
    if process is not None and process.pid == pid:
        return process
    return pool._pool._process_by_pid(pid)[0]


def set_time_limits(result: Any, soft_s: float | None, hard_s: float | None) -> None:
    """Set a job's limits before a process accepts it. The prefork pool puts the worker's defaults in place of None."""
    if hasattr(result, "_soft_timeout"):
        result._soft_timeout = soft_s
        result._timeout = hard_s


def semaphore_queue(semaphore: Any) -> Any:
    """Return the deque of the calls that wait for the worker's semaphore, or an empty tuple if it has none."""
    return getattr(semaphore, "_waiting", ())


def shorten_process_exit(tenths: int) -> None:
    """Limit how long an exiting pool process waits for its results to be read."""
    billiard.pool.GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT = tenths


class RequestHooks(Request):
    """Gives public names to the state that Celery's request keeps about its termination."""

    _already_cancelled = False  # Celery 5.5 lacks it.
    _already_revoked = False

    @property
    def is_cancelled(self) -> bool:
        """Whether the run was told to end without being revoked."""
        return self._already_cancelled

    def mark_cancelled(self) -> None:
        """Record that."""
        self._already_cancelled = True

    def terminate_when_accepted(self, pool: Any, signal: Any) -> None:
        """Make Celery call `terminate` once a process has accepted the request."""
        self._terminate_on_ack = (pool, signal)

    def announce_terminated(self, signum: int) -> None:
        """Send the event and the signal, and store the result, of a terminated task, once."""
        if not self._already_revoked:
            self._already_revoked = True
            self._announce_revoked("terminated", terminated=True, signum=signum, expired=False)

    @property
    def given_reprs(self) -> tuple[Any, Any]:
        """The sender's `argsrepr` and `kwargsrepr`, for a subclass that overrides those properties."""
        return self._argsrepr, self._kwargsrepr


# The consumer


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


def wrap_tick(scheduler: Any, wrap: Callable[..., Any]) -> None:
    """Replace the `tick` of beat's scheduler in the same way. Beat sends no signal while it runs."""
    scheduler.tick = partial(wrap, scheduler.tick)


def wrap_sending(scheduler: Any, apply_entry: Callable[..., Any], apply_async: Callable[..., Any]) -> None:
    """Replace the methods that send a due entry in the same way. RedBeat calls only the second."""
    scheduler.apply_entry = partial(apply_entry, scheduler.apply_entry)
    scheduler.apply_async = partial(apply_async, scheduler.apply_async)


def hide_own_tasks(worker: Any) -> None:
    """List the outbox's own tasks in a worker's banner only when Celery lists its own, at the level DEBUG."""
    listed = getattr(worker, "tasklist", None)

    def tasklist(include_builtins: bool = True, sep: str = "\n") -> str:  # noqa: FBT001, FBT002 - Celery's signature
        return str(listed(include_builtins, sep, ("celery.", "outbox.")))  # type: ignore[misc]

    if listed is not None:
        worker.tasklist = tasklist


def django_fixup(app: Any) -> Any:
    """Return the Django fixup that Celery has installed for an app, or None."""
    return next(filter(None, app._fixups), None)


# A silent RabbitMQ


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


# A silent Redis


class Silence(Protocol):
    """Decides which calls to Redis are made. `BrokerSilence` describes the members."""

    is_silent: bool
    count: int

    def must_not_wait(self) -> bool:
        """Return whether this thread must leave the broker alone."""

    def watch(self, call: Callable[[], Any], ping: Callable[[], object]) -> Any:
        """Make a call, and notice if it times out."""

    def call_or_skip(self, call: Callable[..., object], *args: Any, **options: Any) -> bool:
        """Make a call unless the broker is silent."""

    def unacked_writes(self) -> UnackedWrites:
        """Return a new channel's writes to the record of unacknowledged messages."""


def redis_error(errors: Sequence[type[Exception]], name: str) -> type[Exception]:
    """Return one of redis-py's classes among a transport's connection errors. Only kombu imports that package."""
    return next(error for error in errors if error.__name__ == name and error.__module__ == "redis.exceptions")


def guard_redis_connection(connection: Any, silence_of: Callable[[], Silence], before_poll: Callable[[], None]) -> None:
    """Give an unopened connection to Redis default timeouts, and make its calls through its server's silence.

    Publishing is not retried on it, because Celery retries heartbeats and replies without a limit, in the event loop.
    """
    connection.create_transport = partial(_guarded_transport, connection.create_transport, silence_of, before_poll)
    connection.ensure = lambda _owner, function, *_args, **_policy: function


def guard_redis_replies(consumer: Any) -> None:
    """Reply to remote control on the connection that received the command. The app's pool has no timeouts."""
    for step in consumer.steps:
        if isinstance(step, Control):
            step.box.node.reply = partial(_reply, step.box.node)


def _reply(node: Any, data: Any, exchange: str, routing_key: str, ticket: str, **_options: Any) -> None:
    channel = node.channel
    publish = partial(node.mailbox._publish_reply, serializer=node.mailbox.serializer)
    channel.silence.call_or_skip(
        publish, data, exchange, routing_key, ticket, channel, channel.Producer(auto_declare=False)
    )


def _guarded_transport(
    create: Callable[[], Any], silence_of: Callable[[], Silence], before_poll: Callable[[], None]
) -> Any:
    transport = create()
    silence = silence_of()
    base = transport.Channel
    qos = type("QoS", (_GuardedQoS, base.QoS), {})
    members = {"silence": silence, "QoS": qos, "connection_errors": transport.connection_errors}
    transport.Channel = type(base.__name__, (_GuardedChannel, base), members)
    poller = transport.cycle
    poller._channels = _PolledChannels(silence)
    poller.on_poll_start = partial(silence.call_or_skip, poller.on_poll_start)  # Its error would end the connection.
    poller.on_poll_start = partial(_call_after, before_poll, poller.on_poll_start)
    poller.get = partial(_call_after, before_poll, poller.get)
    return transport


def _call_after(first: Callable[[], None], call: Callable[..., Any], *args: Any, **options: Any) -> Any:
    first()
    return call(*args, **options)


class _PolledChannels(set[Any]):
    """Kombu's poller asks these for messages and runs its timers on them. It sees none during a silence."""

    def __init__(self, silence: Silence) -> None:
        super().__init__()
        self._silence = silence

    def __iter__(self) -> Iterator[Any]:
        return iter(()) if self._silence.is_silent else super().__iter__()


class _GuardedQoS:
    """Mixed into kombu's record of unacknowledged messages, which it keeps in Redis."""

    def __init__(self, channel: Any, *args: Any, **options: Any) -> None:
        super().__init__(channel, *args, **options)  # type: ignore[call-arg]
        self._writes: UnackedWrites = channel.silence.unacked_writes()

    def can_consume(self) -> bool:
        return not self._writes.has_refused_message() and super().can_consume()  # type: ignore[misc]

    def append(self, message: Any, delivery_tag: str) -> None:
        self._writes.add(delivery_tag, partial(super().append, message, delivery_tag), message)  # type: ignore[misc]

    def ack(self, delivery_tag: str) -> None:
        """The message is forgotten at once, so that closing the channel does not put it back into its queue."""
        virtual.QoS.ack(self, delivery_tag)  # type: ignore[no-untyped-call, arg-type]
        self._writes.remove(delivery_tag, partial(super().ack, delivery_tag))  # type: ignore[misc]

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 - kombu's signature
        if requeue:
            self._writes.requeue(delivery_tag, partial(super().reject, delivery_tag, requeue))  # type: ignore[misc]
        else:
            self.ack(delivery_tag)


class _GuardedChannel:
    """Mixed into kombu's Redis channel."""

    silence: Silence
    connection: Any
    connection_errors: Sequence[type[Exception]]
    _last_pool: Any

    def _put_fanout(self, *args: Any, **options: Any) -> None:
        """Drop an event during a silence. Celery would keep every event that fails in memory."""
        self.silence.call_or_skip(super()._put_fanout, *args, **options)  # type: ignore[misc]

    def _get_pool(self, asynchronous: bool = False) -> Any:  # noqa: FBT001, FBT002 - kombu's signature
        """Return a pool of connections. A closed channel reuses its last one, for the tasks that are still running."""
        if asynchronous:
            return super()._get_pool(asynchronous)  # type: ignore[misc]
        if self.connection is not None and self.connection.client is not None:
            self._last_pool = super()._get_pool()  # type: ignore[misc]
        return self._last_pool

    def _connparams(self, asynchronous: bool = False) -> dict[str, Any]:  # noqa: FBT001, FBT002 - kombu's signature
        """Return the options of redis-py's connections. Those that are `asynchronous` wait for messages."""
        params: dict[str, Any] = super()._connparams(asynchronous)  # type: ignore[misc]
        held_s = getattr(self, "brpop_timeout", 1) if asynchronous else 0  # Redis holds a request for a message.
        defaults = {"socket_timeout": _REDIS_TIMEOUT_S + (held_s or 0), "socket_connect_timeout": _REDIS_TIMEOUT_S}
        if params.get("socket_timeout"):  # It is also redis-py's default for connecting.
            defaults["socket_connect_timeout"] = params["socket_timeout"]
        for name, seconds in defaults.items():
            if name in params and params[name] is None:
                params[name] = seconds
        base = params["connection_class"]
        members = {"guarded_channel": self, "is_polled": asynchronous}
        params["connection_class"] = type(base.__name__, (_GuardedSocket, base), members)
        return params


class _GuardedSocket:
    """Mixed into redis-py's connection. These are its methods that wait."""

    guarded_channel: _GuardedChannel
    is_polled: bool
    disconnect: Callable[[], None]
    can_read: Callable[[], bool]
    _sock: Any
    _silences_seen = 0

    def connect(self, *args: Any, **options: Any) -> Any:
        """The pool calls this whenever it lends the connection. Each dead socket in it would cost another timeout."""
        self._refuse_if_silent()
        count = self.guarded_channel.silence.count
        if self._sock is not None and self._silences_seen != count and not self.is_polled:
            self.disconnect()
        self._silences_seen = count
        return self._watch(partial(super().connect, *args, **options))  # type: ignore[misc]

    def send_packed_command(self, *args: Any, **options: Any) -> Any:
        self._refuse_if_silent()
        return self._watch(partial(super().send_packed_command, *args, **options))  # type: ignore[misc]

    def read_response(self, *args: Any, **options: Any) -> Any:
        """Closing a channel reads the reply to its last request for a message."""
        if self.is_polled and self.guarded_channel.silence.must_not_wait() and not self.can_read():
            raise self._refusal()
        return self._watch(partial(super().read_response, *args, **options))  # type: ignore[misc]

    def _watch(self, call: Callable[[], Any]) -> Any:
        return self.guarded_channel.silence.watch(call, partial(ping_redis, self.guarded_channel))

    def _refuse_if_silent(self) -> None:
        """An open polled socket is exempt, because kombu records a request on it before it sends that."""
        if self.guarded_channel.silence.must_not_wait() and not (self.is_polled and self._sock is not None):
            raise self._refusal()

    def _refusal(self) -> Exception:
        return redis_error(self.guarded_channel.connection_errors, "ConnectionError")("the broker does not answer")


# The ready-made app's transport


def forget_decoded_body(message: Any) -> None:
    """Make a message decode its body again."""
    message._decoded_cache = None


class RedisChannelHooks:
    """Mixed into kombu's Redis channels. It gives public names to two of their methods."""

    def read_entry(self, read: Callable[[], bool]) -> bool:
        """Call `read`, which delivers the next entry of a queue."""
        raise NotImplementedError

    def before_connecting(self) -> None:
        """Prepare to open a connection."""
        raise NotImplementedError

    def _brpop_read(self, **options: Any) -> bool:
        return self.read_entry(partial(super()._brpop_read, **options))  # type: ignore[misc]

    def _connparams(self, *args: Any, **options: Any) -> Any:
        self.before_connecting()
        return super()._connparams(*args, **options)  # type: ignore[misc]


def replace_transports(classes: dict[str, str]) -> None:
    """Give URL schemes other transports. Naming a transport class in the settings breaks Flower's broker pages."""
    TRANSPORT_ALIASES.update(classes)
