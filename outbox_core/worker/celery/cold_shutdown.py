"""Stop taking work when a cold shutdown begins, and end the runs after `worker_soft_shutdown_timeout`.

Celery sleeps for that timeout in its signal handler, and then cancels the running tasks. Only afterwards does it set
its flags and send `worker_shutting_down`. The code that the signal has interrupted does not continue meanwhile.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from functools import partial
from traceback import walk_stack
from typing import TYPE_CHECKING

from billiard.common import REMAP_SIGTERM

from outbox_core.engine.model.cancellation import current_cancellation
from outbox_core.worker.celery.internals.consumer import request_termination, wrap_cold_shutdown

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

    from outbox_core.worker.celery.feeder import PoolFeeder

_logger = logging.getLogger("outbox.dispatcher")

_SIGNAL_NAMES = ("SIGQUIT", "SIGTERM") if REMAP_SIGTERM == "SIGQUIT" else ("SIGQUIT",)
_MUST_CONTINUE = (
    "logging",
    "outbox_core.engine",
    "outbox_core.worker.celery.feeder",
    "outbox_core.worker.celery.request",
)
"""The modules that may hold a lock which the dispatcher needs, or a job that the pool does not have yet."""

_DEFERRALS = 100
_DEFER_S = 0.01


class ColdShutdown:
    """Adapts Celery's signal handler, so that durable tasks and the dispatcher can work during the soft timeout."""

    def __init__(self, feeder: PoolFeeder) -> None:
        self._feeder = feeder
        self._deferrals_left = _DEFERRALS
        self._cancel_at = 0.0
        self._skips_cancel = False
        wrap_cold_shutdown(feeder.consumer, self._wait, self._cancel)

    def wrap_signal_handlers(self) -> None:
        """Call this once Celery has installed its handlers. A worker that runs in a thread has none."""
        if threading.current_thread() is not threading.main_thread():
            return
        for number in signal.Signals:
            if number.name in _SIGNAL_NAMES and callable(handler := signal.getsignal(number)):
                signal.signal(number, partial(self._handle, handler))

    def end_runs(self) -> None:
        """End the remaining runs. Celery's sleep fails in gevent's event loop, so the timeout may not be over yet."""
        if self._feeder.consumer.pool.is_green:
            _call_later(self._cancel_at - time.monotonic(), self._feeder.cancel_all)
        else:
            self._feeder.cancel_all()

    def _handle(self, handler: Callable[..., object], number: int, frame: FrameType | None) -> None:
        """Call Celery's handler, or send the signal again shortly if it has interrupted code that must continue."""
        modules = (caller.f_globals.get("__name__", "") for caller, _line in walk_stack(frame))
        must_continue = any(module.startswith(_MUST_CONTINUE) for module in modules)
        if must_continue and self._deferrals_left and not self._is_in_solo_run():
            self._deferrals_left -= 1
            _signal_later(_DEFER_S, number)
        else:
            handler(number, frame)

    def _wait(self, wait: Callable[[], None]) -> None:
        """Wait for the soft timeout. A solo pool's task continues instead, until a second signal cancels it."""
        self._feeder.note_stopping()
        timeout_s = self._feeder.consumer.app.conf.worker_soft_shutdown_timeout
        self._cancel_at = time.monotonic() + timeout_s
        if timeout_s > 0 and self._is_in_solo_run():
            _logger.warning("Initiating Soft Shutdown, terminating in at most %s seconds", timeout_s)
            self._skips_cancel = True
            _signal_later(timeout_s, signal.SIGQUIT)
        else:
            wait()

    def _cancel(self, cancel: Callable[[], None]) -> None:
        """In the solo pool, also end the interrupted task, with the exception that it would get in the prefork pool."""
        if self._skips_cancel:
            self._skips_cancel = False
            return
        if self._feeder.is_solo:  # Before Celery 5.7, the worker would continue after an exception in the handler.
            request_termination()
        cancel()
        if self._is_in_solo_run():
            raise SystemExit

    def _is_in_solo_run(self) -> bool:
        return self._feeder.is_solo and current_cancellation.get() is not None


def _signal_later(delay_s: float, number: int) -> None:
    _call_later(delay_s, partial(os.kill, os.getpid(), number))


def _call_later(delay_s: float, function: Callable[[], None]) -> None:
    timer = threading.Timer(delay_s, function)
    timer.daemon = True
    timer.start()
