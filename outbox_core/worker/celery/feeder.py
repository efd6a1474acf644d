"""Give the dispatcher's work to a Celery worker's pool, sharing it with ordinary tasks."""

from __future__ import annotations

import logging
import math
import socket
import threading
import time
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from celery.concurrency import prefork, solo, thread
from celery.worker import state

from outbox_core.common.background import log_in_background
from outbox_core.engine.model.job import Job
from outbox_core.engine.model.stored_queues import TICKS_SUFFIX
from outbox_core.engine.model.workers import WorkerReport
from outbox_core.engine.run.loop import POLL_S, REST_S, Loop
from outbox_core.engine.run.pool import Duties
from outbox_core.errors import UnreachableError
from outbox_core.worker.celery.failed_start import report_failed_start
from outbox_core.worker.celery.internals.consumer import flushing_events_with
from outbox_core.worker.celery.internals.pool import PreforkPool, semaphore_queue
from outbox_core.worker.celery.receiving import Receiver
from outbox_core.worker.celery.request import EffectRequest, OutboxRequest
from outbox_core.worker.celery.stalls import PoolCheck, StallWatch
from outbox_core.worker.celery.stopping import RunStopper

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.dispatch.dispatcher import Dispatcher
    from outbox_core.engine.run.pool import PoolCall
    from outbox_core.worker.celery.install import Installation

_logger = logging.getLogger("outbox.dispatcher")

_EVENT_DELAY_S = 0.1
_RECHECK_S = 0.05
_BROKER_POLL_S = 0.05
_CHECK_S = 0.25
_MAX_EXAMPLES = 3
_ASK_S = 5.0


def is_requested(shutdown: object) -> bool:
    """Read one of Celery's shutdown flags, which holds an exit code, possibly 0, once it is set."""
    return shutdown is not None and shutdown is not False


def can_end_runs(pool_class: Any) -> bool:
    """Return whether a kind of pool can end a run, as time limits need."""
    return issubclass(pool_class, prefork.TaskPool) or bool(pool_class.is_green)


class PoolFeeder:
    """The `Pool` of a Celery worker.

    The prefork pool may be called only from the thread of the worker's event loop, so other threads queue their work
    and wake that loop through a socket. A worker without an event loop, such as gevent's, gets a thread for this.
    In the threads pool, a thread whose run has ended can submit the next one, because waking the loop costs more.
    """

    dispatcher: Dispatcher
    _check: PoolCheck

    def __init__(self, consumer: Any, installation: Installation) -> None:
        self.consumer = consumer
        self._is_closing = False
        self._installation = installation
        self._lacks_default_queue = installation.lacks_default_queue
        self._backends = installation.tasks.backends
        self._with_lasting_results = installation.tasks.with_lasting_results[:_MAX_EXAMPLES]
        self._receiver = Receiver(self, installation.outbox, installation.tasks)
        self._queued: deque[Job | PoolCall] = deque()
        self._terminated: deque[EffectRequest] = deque()
        self._resubmit: deque[OutboxRequest] = deque()
        self._check_unwanted = False
        self._requests: dict[OutboxRequest, None] = {}
        self._ordinary_at = float("-inf")
        self._received_at = float("-inf")
        self._released_at = float("-inf")
        self._woken = False
        pool = consumer.pool
        self.has_processes = isinstance(pool, prefork.TaskPool)
        self.has_limits = can_end_runs(type(pool))
        self.is_solo = isinstance(pool, solo.TaskPool)
        self._has_threads = isinstance(pool, thread.TaskPool)
        self._feeding = threading.RLock()
        self._prefetches = not consumer.app.conf.get("worker_disable_prefetch")
        self._polls_to_skip = 0
        self._next_poll_at = 0.0
        self._is_async_prefork = self.has_processes and consumer.hub is not None
        self._prefork: PreforkPool | None = None
        self._start_within_s = math.inf
        """How long a job may wait in the pool. There is no limit in a pool that queues it behind ordinary tasks."""
        if self._is_async_prefork and consumer.controller.pool_putlocks:
            self._start_within_s = 2 * installation.settings.limits.renew_interval.total_seconds()
        self._stalls: StallWatch | None = None
        self._turn = 0
        self._check_due = False
        self._events_flush_at = 0.0
        self._ask_again_at = 0.0
        self.stopper = RunStopper(pool)
        self.loop = Loop("starting requests", self._step, busy_wait_s=_CHECK_S)
        if consumer.hub is not None:
            self._reader, self._writer = socket.socketpair()
            self._reader.setblocking(False)
        consumer.on_task_message.add(self._note_message)

    def start(self, dispatcher: Dispatcher | None) -> None:
        """Start feeding the pool, which has started. A worker that has only PostgreSQL has no dispatcher."""
        if dispatcher is not None:
            self.dispatcher = dispatcher
        if self._is_async_prefork:
            self._prefork = PreforkPool(self.consumer.pool, self.consumer.hub, self._pool_results)
        self._check = PoolCheck(self, dispatcher.held if dispatcher else None, self._prefork)
        self._stalls = StallWatch(self, dispatcher, self._prefork, self._installation.settings.limits)
        if dispatcher is not None:
            dispatcher.leases.recovery.may_reclaim = self._stalls.may_reclaim
            dispatcher.claimer.on_no_claim = self._share_room
        for loop in (self._stalls.loop, self.loop, self.stopper.loop):
            loop.start()

    def _pool_results(self) -> list[Any]:
        return [request.pool_result for request in list(self._requests) if request.pool_result is not None]

    def register(self, hub: Any) -> None:
        """Join the event loop, which forgets its sockets whenever the broker's connection is lost."""
        hub.add_reader(self._reader, self._on_readable)
        if self.has_processes:
            hub.call_repeatedly(POLL_S, self._check_processes)

    def _check_processes(self) -> None:
        """The pool can miss the exit of a process, and would then notice it only at its own check, 5 s later."""
        if self._requests:
            self.consumer.pool.maintain_pool()

    def close(self) -> None:
        """Close the sockets, and let go of the requests that the stopped pool will never finish."""
        self._installation.tasks.note_room(has_room=False)
        self.loop.stop()
        self.stopper.loop.stop()
        if self._stalls is not None:
            self._stalls.loop.stop()
        for request in list(self._requests):
            if self.has_limits or not request.time_start:  # Otherwise its thread is still running.
                request.end(None, SystemExit())
        if self.consumer.hub is not None:
            self._reader.close()
            self._writer.close()

    # Called by the dispatcher's threads

    def duties(self) -> Duties:
        """Return what the worker does, given the queues that it consumes now. One that is stalled does nothing."""
        if self._is_stalled():
            return Duties()
        names = self.queue_names()
        duty_queues = self._installation.duty_queues
        transport_options = self.consumer.app.conf.broker_transport_options or {}
        strategy = transport_options.get("queue_order_strategy")
        if strategy == "sorted":
            names.sort()
        if duty_queues.effects in names:
            names.insert(names.index(duty_queues.effects), "")
        elif self._lacks_default_queue:
            names += ["", duty_queues.effects]
        return Duties(
            names,
            in_order=strategy in {"priority", "sorted"},
            drains=duty_queues.drain in names,
            consumers=duty_queues.lifecycle in names,
        )

    def queue_names(self) -> list[str]:
        """Return the queues that the worker consumes now, in its order. They are kept while the broker is down."""
        if self.consumer.task_consumer:
            return [queue.name for queue in self.consumer.task_consumer.queues]
        return [queue.name for queue in list(self.consumer.app.amqp.queues.consume_from.values())]

    def describe(self, worker_id: str) -> WorkerReport:
        """Return what the worker reports about itself. One that is stopping consumes nothing."""
        queues = () if self.is_stopping() else self.duties().queues
        pool = type(self.consumer.pool).__module__.rpartition(".")[2]
        running = len(state.active_requests)
        own = sum(bool(request.time_start) for request in list(self._requests))
        entries = self._installation.entries
        return WorkerReport(
            worker_id=worker_id,
            name=self.consumer.hostname,
            queues=tuple(sorted({name for name in queues if name and not name.endswith(TICKS_SUFFIX)})),
            default_queue=self._installation.duty_queues.effects,
            tasks=tuple(self._installation.tasks.keys()),
            pool="threads" if pool == "thread" else pool,
            concurrency=self._concurrency(),
            running=running,
            ordinary=max(0, min(running - own, self._ordinary())),
            app=entries.app,
            periodic=entries.is_periodic,
            schedules=entries.tokens,
            backends=self._backends,
            with_lasting_results=self._with_lasting_results,
            postgres=self._installation.outbox.settings.postgres_location,
        )

    def is_stopping(self) -> bool:
        """Return whether the worker was asked to stop."""
        return self._is_closing or is_requested(state.should_stop) or is_requested(state.should_terminate)

    def note_stopping(self) -> None:
        """Take no more work, and wake the threads that tell the running tasks and the other workers."""
        self._is_closing = True
        self.loop.wake_if_resting()
        if hasattr(self, "dispatcher"):
            self.dispatcher.note_busy()

    def _is_stalled(self) -> bool:
        return self._stalls is not None and self._stalls.is_stalled

    def fail_start(self, error: Exception) -> None:
        """Report an error that keeps the dispatcher from starting, and shut the worker down."""
        report_failed_start(error)
        self._installation.stop_worker()

    def requests(self) -> list[OutboxRequest]:
        """Return the requests that have not left the pool."""
        return list(self._requests)

    def awaited_turn(self) -> int | None:
        """Return how often the pool has been fed, which is at least once a second while the worker has work.

        Returns None if no turn is expected, because there is no work, or a pool without processes is full. Feeding
        the solo and gevent pools then waits for a task to end.
        """
        is_full = not self.has_processes and len(state.active_requests) >= self._concurrency()
        return self._turn if self._has_work() and not is_full else None

    def share(self) -> int:
        """Return the processes that ordinary tasks leave free or, while those keep arriving, at least half of them."""
        size = self._size()
        ordinary = self._ordinary()
        now = time.monotonic()
        arriving = ordinary > size or self.is_solo or now - self._ordinary_at < POLL_S
        if arriving and now - self._released_at > 2 * POLL_S:
            return max(size - ordinary, (size + 1) // 2)
        return max(size - ordinary, 0)

    def spare(self) -> int:
        """Return the processes that ordinary tasks leave free."""
        return max(self._size() - self._ordinary(), 0)

    def _size(self) -> int:
        return 0 if self.is_stopping() or self._is_stalled() else self._concurrency()

    def _concurrency(self) -> int:
        autoscaler = self.consumer.controller.autoscaler
        if autoscaler:
            return int(autoscaler.max_concurrency)
        pool = self.consumer.pool
        # In Celery 5.5, a gevent pool's `num_processes` counts only the running greenlets. A prefork pool that has
        # stopped raises AttributeError for it.
        return int(pool.limit if pool.is_green or self.is_stopping() else pool.num_processes)

    def _share_room(self) -> None:
        """Tell the runs whether other work wants their processes.

        A full worker that does not prefetch cannot know of the broker's messages, and nor can the solo pool.
        """
        may_have_more = self.is_solo or not self._prefetches
        may_have_more |= hasattr(self, "dispatcher") and self.dispatcher.claimer.planner.has_due
        wanted = len(state.reserved_requests) + len(self._queued) + may_have_more
        self._installation.tasks.note_room(has_room=wanted <= self._size())

    def _ordinary(self) -> int:
        return max(0, len(state.reserved_requests) - len(self._requests))

    def submit(self, work: Sequence[Job | PoolCall], *, first: bool = False) -> None:
        """Queue work for the next free processes. A job starts only if `Dispatcher.held.start` allows it."""
        if first:
            self._queued.extendleft(reversed(work))
        else:
            self._queued.extend(work)
        self.loop.wake_if_resting()
        self._wake()

    def note_released(self) -> None:
        """Note that jobs waited too long for a process, so that this worker leaves them to others for a while."""
        self._released_at = time.monotonic()
        self._check_unwanted = True
        self._wake()

    def cancel(self, job: Job) -> None:
        """End the run of a job without using an attempt, if the pool can. It is killed after CANCEL_GRACE_S."""
        self.dispatcher.held.give_up_if_waiting(job)
        for request in self._requests_of(job):
            request.cancel(self.consumer.pool)
            text = "Task %s[%s] lost its claim; cancelling this run"
            log_in_background(_logger.warning, text, request.name, request.id)
        self._check_unwanted = True
        self._wake()

    def release(self, request: EffectRequest) -> None:
        """Release the job of a request whose run can no longer begin. It uses no attempt."""
        request.mark_cancelled()
        self.dispatcher.held.give_up([request.work])
        self.note_released()

    def terminate(self, job: Job) -> None:
        """End and revoke a running job, as `revoke(terminate=True)` does, if the pool can."""
        for request in self._requests_of(job):
            request.terminate_for_operator()
            if self.has_limits or getattr(request.task, "outbox_async", False):
                _logger.info("Terminating %s[%s], as requested", request.name, request.id)
            else:
                text = "Task %s[%s] will finish unless it checks is_cancelled: this pool cannot terminate it"
                _logger.warning(text, request.name, request.id)
            if self.has_limits:
                self._terminated.append(request)
        self._check_unwanted = True
        self._wake()

    def _requests_of(self, job: Job) -> list[Any]:
        return [request for request in list(self._requests) if request.work is job]

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues that no worker consumes, or nothing if the workers cannot be asked."""
        if time.monotonic() < self._ask_again_at:
            return []
        try:
            return self._installation.without_workers(queues, timeout_s=_ASK_S) or []
        except UnreachableError:
            self._ask_again_at = time.monotonic() + _ASK_S
            return []

    def _wake(self) -> None:
        if self.consumer.hub is None:
            self.loop.wake()
        elif not self._woken:
            self._woken = True
            with suppress(OSError):  # The worker has stopped.
                self._writer.send(b"\0")

    def _step(self) -> float:
        """Ask for the pool's check. Feed a worker without an event loop, also while ordinary tasks may make room."""
        if self.is_stopping():
            self._installation.tasks.note_shutdown()
        if self._stalls is not None and self._has_work():
            self._stalls.loop.wake_if_resting()
        self._check_due = self._check.is_due() and not self._is_closing and self._has_work()
        if not (self._queued or self._resubmit or self._terminated or self._check_unwanted or self._check_due):
            return REST_S if self.is_idle() else _CHECK_S
        if self.consumer.hub is not None:
            self._wake()
            return _CHECK_S
        if self.is_solo:
            self.consumer.call_soon(self._feed)
        else:
            self._feed()
        return _RECHECK_S if self._queued else _CHECK_S

    def is_idle(self) -> bool:
        """Return whether the worker has no work. A brief gap between tasks does not count."""
        return not self._has_work() and time.monotonic() - self._received_at > POLL_S

    def _has_work(self) -> bool:
        holds_jobs = hasattr(self, "dispatcher") and self.dispatcher.held.unfinished
        return bool(holds_jobs or self._queued or self._requests or state.reserved_requests)

    # Called in the event loop

    def _note_message(self, request: object) -> None:
        self._received_at = time.monotonic()
        if not isinstance(request, OutboxRequest):
            self._ordinary_at = self._received_at
            self._share_room()
            self.loop.wake_if_resting()
            if hasattr(self, "dispatcher"):
                self.dispatcher.note_busy()

    def _on_readable(self) -> None:
        with suppress(BlockingIOError):
            self._reader.recv(64)
        self._woken = False
        if self._polls_to_skip:
            self._polls_to_skip -= 1
            self._wake()
            return
        self._feed()
        if self._prefork is not None:
            self._prefork.write_queued()

    def _feed(self) -> None:
        self._turn += 1
        with self._feeding:
            if self._check_unwanted:
                self._withdraw_unwanted()
            while self._terminated:
                self._call_terminate(self._terminated.popleft())
            if self._check_due:
                self._check_due = False
                self._check.run(list(self._requests))
            while self._resubmit:
                request = self._resubmit.popleft()
                if not request.submitted and not request.ended:  # Each lost connection queues a waiting request again.
                    self._execute(request)
            self._share_room()
            while self._can_hand_over():
                self._hand_over(self._queued.popleft())
                if self.is_solo:  # It has run, and the worker must now look at its broker and timers.
                    self._wake()
                    return

    def _can_hand_over(self) -> bool:
        return bool(self._queued) and len(self._requests) < self.share()

    def _feed_from_pool(self) -> bool:
        """Submit work from a pool's thread, and return whether the event loop has nothing left to submit.

        The application's hooks must run in the event loop, where they share no thread's state with a task.
        """
        if not self._feeding.acquire(blocking=False):
            return False
        try:
            if self._can_hand_over() and not self._receiver.has_hooks(self._queued[0]):
                self._hand_over(self._queued.popleft())
        finally:
            self._feeding.release()
        return not self._can_hand_over()

    def _withdraw_unwanted(self) -> None:
        """End the requests that were released, cancelled or terminated before a process got them."""
        self._check_unwanted = False
        for request in list(self._requests):
            if not request.is_unwanted():
                continue
            if not request.submitted:
                request.withdraw()
            elif self._prefork is not None and self._prefork.is_queued(request.pool_result):
                self._prefork.unqueue(request.pool_result)
                request.withdraw()

    def _call_terminate(self, request: EffectRequest) -> None:
        """Call the method that a custom request class may override. The run has been told to stop already."""
        try:
            request.terminate(self.consumer.pool)
        except Exception:  # A custom request class is user code.
            _logger.exception("Task %s[%s]: a request hook raised", request.name, request.id)

    def _hand_over(self, work: Job | PoolCall) -> None:
        request: OutboxRequest | None
        if not isinstance(work, Job):
            request = self._receiver.receive_call(work)
        elif self.dispatcher.held.is_waiting(work):
            request = self._receiver.receive_job(work)
        else:
            return
        if request is None:
            return
        if isinstance(request, EffectRequest):
            request.start_within_s = self._start_within_s
        self._requests[request] = None
        state.task_reserved(request)
        for callback in self.consumer.on_task_message:  # The autoscaler's.
            callback(request)
        self._execute(request)

    def _execute(self, request: OutboxRequest) -> None:
        self.consumer.on_task_request(request)
        waiting = semaphore_queue(self.consumer.controller.semaphore)
        if request.submitted or request.ended or not waiting:
            return
        waiting.rotate(1)  # It takes the next free process, instead of waiting for every prefetched message.
        if isinstance(request.work, Job):
            self.dispatcher.held.keep_waiting(request.work, self._installation.settings.limits.renew_interval / 2)

    def forget(self, request: OutboxRequest, *, feed: bool = False) -> None:
        """Note that a request has left the pool. With `feed`, the next one may be started before this returns."""
        state.task_ready(request)
        self._requests.pop(request, None)
        if not self._prefetches:
            self._allow_broker_poll()
        if not self._queued:
            return
        if feed and self._is_async_prefork and not self._polls_to_skip:
            self._feed()
        elif not (feed and self._has_threads and self._prefetches and self._feed_from_pool()):
            self._wake()

    def _allow_broker_poll(self) -> None:
        """Without prefetching, Celery asks for a message, and reads the reply, only while a process is free.

        Leave it one whole poll, but not after every quick job, which would cost three more turns of the event loop.
        """
        now = time.monotonic()
        if now >= self._next_poll_at:
            self._next_poll_at = now + _BROKER_POLL_S
            self._polls_to_skip = 2

    def cancel_all(self) -> None:
        """End every run, for a cold shutdown."""
        for request in list(self._requests):
            request.cancel(self.consumer.pool)

    def flush_pool(self, flush: Any) -> None:
        """Call the pool's `flush`, which discards every job that no process has accepted, without losing any of ours.

        Celery calls it when the broker's connection is lost, and at shutdown.
        """
        if self._prefork is None:
            flush()
        else:
            gone = self._prefork.flush(flush)
            for request in list(self._requests):
                if request.pool_result in gone or not request.submitted:
                    self.submit_again(request)
        for request in list(self._requests):
            state.task_reserved(request)
            if request.ended:  # In another thread, meanwhile.
                state.task_ready(request)

    def submit_again(self, request: OutboxRequest) -> None:
        """Queue a request that the pool does not have, and that no process has started."""
        request.submitted = False
        request.pool_result = None
        self._resubmit.append(request)
        self._wake()

    @property
    def sends_events(self) -> bool:
        """Whether the worker sends task events at the moment."""
        events = self.consumer.event_dispatcher
        return bool(events and events.enabled and (not events.groups or "task" in events.groups))

    def send_event(self, kind: str, task_id: str, **fields: Any) -> None:
        """Send a task event through the worker's current connection, if it has one.

        Celery would publish its buffer in every turn of the event loop, which costs more than a quick task.
        """
        if not self.sends_events:
            return
        events = self.consumer.event_dispatcher
        flush = self._flush_events_later if self._is_async_prefork else events.on_send_buffered
        try:
            with flushing_events_with(events, flush):
                events.send(kind, uuid=task_id, **fields)
        except Exception as error:  # noqa: BLE001 - monitoring must not affect work
            _logger.debug("a task event was dropped: %r", error)

    def _flush_events_later(self) -> None:
        now = time.monotonic()
        if now >= self._events_flush_at:
            self._events_flush_at = now + _EVENT_DELAY_S
            self.consumer.hub.call_later(_EVENT_DELAY_S, self.consumer.on_send_event_buffered)
