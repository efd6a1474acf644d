"""End runs that were cancelled or terminated, and tell those from runs that crashed."""

from __future__ import annotations

import logging
import signal
import threading
import time
from contextlib import suppress
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any

from billiard.common import EX_SOFTWARE, TERM_SIGNAL

from outbox_core.common.background import log_in_background
from outbox_core.engine.run.loop import IDLE, Loop
from outbox_core.worker.celery.pool_process import confirm_sigterm

if TYPE_CHECKING:
    from outbox_core.worker.celery.request import OutboxRequest

_logger = logging.getLogger("outbox.dispatcher")

CANCEL_GRACE_S = 2.0
"""How long a cancelled run may take to clean up before it is killed."""

TERMINATE_GRACE_S = 5.0
"""The same for a terminated run. It is longer, because no other worker is about to start the task."""

_LIMIT_GRACE_S = 0.3
_REPEAT_S = 0.1
_KILL = getattr(signal, "SIGKILL", signal.SIGTERM)
_STOP_SIGNALS = frozenset({signal.SIGTERM, TERM_SIGNAL, getattr(signal, "SIGQUIT", signal.SIGTERM)})


class RunStopper:
    """Interrupts a run, and kills it if it has not ended after a grace period. Any thread may call it.

    It has its own thread, because the event loop may be waiting for the broker, or may have ended. A request ends
    under `lock`, so no signal is sent once its process can have been given another job.
    """

    def __init__(self, pool: Any) -> None:
        self._pool = pool
        self._kill_at: dict[OutboxRequest, float] = {}
        self.lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        # Under gevent, a signal handler cannot start a thread.
        self.loop = Loop("ending runs", self._step, on_demand=not pool.is_green)

    def stop(self, request: OutboxRequest, grace_s: float) -> None:
        """End a request's run now or, if the pool has not accepted it yet, as soon as it has."""
        kill_at = time.monotonic() + grace_s
        with self.lock:
            self._kill_at[request] = min(kill_at, self._kill_at.get(request, kill_at))
            self._signal(request)
        self.loop.wake()

    def _step(self) -> float:
        for request in list(self._kill_at):
            with self.lock:
                if request in self._kill_at:
                    self._signal(request)
        return _REPEAT_S if self._kill_at else IDLE

    def _signal(self, request: OutboxRequest) -> None:
        try:
            self._signal_pool(request)
        except NotImplementedError:  # The pool cannot end a task.
            del self._kill_at[request]

    def _signal_pool(self, request: OutboxRequest) -> None:
        process = request.process
        if request.ended or (process is not None and process.exitcode is not None):
            self._kill_at.pop(request, None)
            return
        if not request.worker_pid:
            return
        if not request.interrupted:
            request.interrupted = True
            if not request.cancellation.is_too_late:  # A prefork process checks its own copy.
                self._pool.terminate_job(request.worker_pid, TERM_SIGNAL)
        elif time.monotonic() >= self._kill_at[request]:
            is_first = not request.killed
            request.killed = True
            self._pool.terminate_job(request.worker_pid, _KILL)
            if is_first:
                text = "Task %s[%s] did not end when interrupted, and was killed"
                log_in_background(_logger.warning, text, request.name, request.id)
        if process is not None:
            confirm_sigterm(process.pid)


def interrupt_before_kill(process: Any) -> None:
    """Interrupt a process at its hard time limit, and wait briefly for its exit.

    The pool does that next, but kills the process after 0.1 seconds. psycopg needs as long to notice the signal, so it
    could not cancel its query.
    """
    with suppress(OSError, ValueError):  # It has exited already.
        process.terminate()
        confirm_sigterm(process.pid)
        wait([process.sentinel], _LIMIT_GRACE_S)


def has_crashed(request: OutboxRequest) -> bool:
    """Return whether the request's process has exited for a reason other than a signal to stop.

    A process that handles such a signal exits with its number, or with EX_SOFTWARE after a second one. A task's own
    handler may choose any exit code.
    """
    status = None if request.process is None else request.process.exitcode
    if status is None:
        return False
    if status < 0:
        return -status not in _STOP_SIGNALS and not (request.killed and -status == _KILL)
    return not request.interrupted and status not in {*_STOP_SIGNALS, EX_SOFTWARE}
