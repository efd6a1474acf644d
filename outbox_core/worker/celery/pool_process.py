"""What a pool process runs for the dispatcher, and how it tells a group's SIGTERM from `terminate`."""

from __future__ import annotations

import logging
import math
import os
import pickle
import signal
import threading
import time
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import billiard
from billiard.common import EX_SOFTWARE, TERM_SIGNAL

from outbox_core.common.django_threads import closing_connections
from outbox_core.engine.model.cancellation import Cancellation, current_cancellation
from outbox_core.engine.mongo.shared_writes import send_to_main
from outbox_core.engine.run.jobs import run_effect
from outbox_core.engine.run.running import assigned
from outbox_core.errors import ConfigurationError, OutboxError, TransientError
from outbox_core.running.handler import Exchange, current_exchange
from outbox_core.running.logs import is_prefork_process
from outbox_core.subscriptions.drain import drain_group
from outbox_core.tasks.sending.received import Received, store_received
from outbox_core.worker.celery.runs import pool_processes, runs
from outbox_core.worker.celery.step_writes import step_writes

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from types import FrameType

    from outbox_core.engine.model.job import Job, Result
    from outbox_core.operations.upkeep.api import WorkerMethods
    from outbox_core.outbox import Outbox


_CONFIRM = getattr(signal, "SIGURG", None)
"""Follows a SIGTERM that is meant for one run. Processes ignore it by default, so a late one is harmless."""

_REPORTING_S = 1.5
"""How long a run whose function has ended may take to store its result and call its handlers, once it is to stop."""

_logger = logging.getLogger("outbox.dispatcher")

outboxes: dict[str, Outbox] = {}
"""The outbox of each worker that this process belongs to, by the worker's name."""


def _drain(outbox: WorkerMethods, tenant_ids: Sequence[str]) -> object:
    return drain_group(outbox.store, outbox.runtime, tenant_ids)


def _poll_consumer(outbox: WorkerMethods, tenant_id: str, consumer_id: str) -> object:
    report = outbox.poll_consumer(tenant_id, consumer_id)
    return report is not None and report.more


def _store_messages(outbox: Any, messages: Sequence[Received]) -> object:
    try:
        return closing_connections(partial(store_received, outbox.tasks.app, messages))
    except (TransientError, ConfigurationError) as error:
        _logger.warning("messages wait in the broker, because they cannot be stored: %s", error)
        return []


def _build_entry(outbox: Any, key: str) -> object:
    """Return the call of an entry with computed arguments, or the text of the error."""
    try:
        return closing_connections(outbox.tasks.app.outbox_installation.entries.by_key[key].build)
    except Exception as error:  # noqa: BLE001 - the application's functions
        return str(error) if isinstance(error, OutboxError) else f"{type(error).__name__}: {error}"


POOL_CALLS: Mapping[str, Callable[..., Any]] = {
    "drain": _drain,
    "poll_consumer": _poll_consumer,
    "store_messages": _store_messages,
    "build_entry": _build_entry,
}


@dataclass
class Reply:
    """A job's result, and what Celery's request reports about it.

    `failure` is the tracer's ExceptionInfo. It is pickled separately, so that a failure cannot lose the result.
    """

    result: Result
    value: str | None = None
    runtime: float | None = None
    failure: bytes | None = None


def run_job(
    hostname: str, job: Job, headers: Mapping[str, Any], start_by: float, *, writes_via_main: bool = False
) -> Reply | None:
    """Run one effect. Returns None without running it if the monotonic clock has passed `start_by`.

    With `writes_via_main`, its steps are written by the main process.
    """
    if job.clock.monotonic() > start_by:
        return None
    own_runs = runs.get()
    outbox = outboxes[hostname]
    exchange = Exchange(headers)
    if is_prefork_process():
        job.cancellation.end_process = partial(os._exit, EX_SOFTWARE)
        if processes := pool_processes.get(hostname):
            own_runs.start_answering(processes.registrations)
    writes = step_writes.get(hostname) if writes_via_main else None
    with (
        own_runs.running(job),
        assigned(send_to_main, writes.send) if writes else nullcontext(),
        _deferring_sigterm,
        assigned(current_exchange, exchange),
        assigned(current_cancellation, job.cancellation),
    ):
        reply = Reply(run_effect(outbox.tenant, outbox.runtime, job))
        own_runs.keep_result(job, reply.result)
    traced = exchange.traced
    if traced is not None and traced.info:
        with suppress(Exception):  # Pickling the task's exception runs user code.
            reply.failure = pickle.dumps(traced.retval)
    elif traced is not None:
        reply.value = traced.retstr
        reply.runtime = traced.runtime
    del exchange, traced  # The exception's traceback refers to this frame, so they would form a reference cycle.
    return reply


def run_call(hostname: str, name: str, args: tuple[Any, ...]) -> tuple[object]:
    """Run a `PoolCall`. Its value is None after an error of the store, and whoever submitted it repeats it."""
    with _deferring_sigterm:
        try:
            return (POOL_CALLS[name](outboxes[hostname], *args),)
        except OutboxError as error:
            _logger.debug("%s ended early: %s", name, error)
            return (None,)


def confirm_sigterm(pid: int) -> None:
    """Make a pool process act on a SIGTERM that is sent just before or after this. Repeat it until the run ends.

    Python handles a signal only in the main thread, between instructions. One that goes to another thread, or arrives
    just before a system call, waits until another signal interrupts that call.
    """
    if _CONFIRM is not None:
        with suppress(OSError):
            os.kill(pid, _CONFIRM)


class _SigtermGuard:
    """Lets a run finish when a supervisor sends SIGTERM to the worker's whole process group.

    Between runs, and once it is confirmed, the signal goes to the pool's own handler. With REMAP_SIGTERM, the process
    ignores SIGTERM, and the pool handles the other signal at once.
    """

    def __init__(self) -> None:
        self._received: set[int] | None = None
        self._previous: Any = None
        self._installed = False
        self._terminated = False
        self._interrupt_at = math.inf

    def __enter__(self) -> None:
        if _CONFIRM is None or billiard.current_process().name == "MainProcess":
            return
        if threading.current_thread() is not threading.main_thread():
            return
        self._received = set()
        self._interrupt_at = math.inf
        if self._terminated and TERM_SIGNAL == signal.SIGTERM:  # An earlier run has survived the pool's handler.
            self._terminated = False
            signal.signal(signal.SIGTERM, self._handle)
        if not self._installed:  # Not earlier, because the pool resets its signals after `worker_process_init`.
            self._installed = True
            os.register_at_fork(after_in_child=self.__exit__)  # A process that the task forks is not part of the run.
            if TERM_SIGNAL == signal.SIGTERM:
                self._previous = signal.signal(signal.SIGTERM, self._handle)
            signal.signal(_CONFIRM, self._handle)

    def __exit__(self, *_exc: object) -> None:
        self._received = None

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if self._received is None:
            terminate = number == signal.SIGTERM
        else:
            self._received.add(number)
            terminate = self._received == {signal.SIGTERM, _CONFIRM} and not self._terminated
        cancellation = current_cancellation.get() or Cancellation()
        if terminate and cancellation.is_too_late:
            self._interrupt_at = min(self._interrupt_at, time.monotonic() + _REPORTING_S)
            terminate = time.monotonic() >= self._interrupt_at
        if terminate and callable(self._previous):
            self._terminated = True  # A second call would end the process before the task has cleaned up.
            cancellation.is_set = True  # For the task's other threads. The pool's handler interrupts this one.
            self._previous(signal.SIGTERM, frame)


_deferring_sigterm = _SigtermGuard()
