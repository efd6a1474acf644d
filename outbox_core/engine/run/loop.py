"""Run a function in a thread, either repeatedly (`Loop`) or once (`start_reading`)."""

from __future__ import annotations

import logging
import math
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.background import OutboxThread, log_in_background
from outbox_core.common.stacks import Stack
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")

POLL_S = 1.0
IDLE = math.inf
"""The wait that a step returns if it has nothing to do until its loop is woken."""
REST_S = 5.0
"""The wait of a loop that has nothing to check until its worker gets work. `wake_if_resting` ends it."""

_RETRY_S = 0.5
_WARNING_INTERVAL_S = 60
_log = logging.getLogger("outbox.dispatcher")


class Loop:
    """A thread that calls `step` again after the seconds that it returns, or when woken. It survives every error.

    An `on_demand` loop starts its thread only when it is woken, and ends the thread soon after a step returns IDLE.
    """

    def __init__(
        self,
        activity: str,
        step: Callable[[], float],
        finish: Callable[[], None] = lambda: None,
        *,
        on_demand: bool = False,
        busy_wait_s: float = 0.0,
        waits_for_log: bool = True,
    ) -> None:
        """Create a loop whose thread calls `finish` after its last step.

        A wait longer than `busy_wait_s` counts as resting. If `waits_for_log` is false, another thread logs the errors,
        so that a blocked log handler cannot delay the steps.
        """
        self._waits_for_log = waits_for_log
        self._stack_in_step: Stack | None = None
        self._finish = finish
        self._activity = activity
        self._step = step
        self._woken = threading.Event()
        self._stopped = threading.Event()
        self._warned_at = -float(_WARNING_INTERVAL_S)
        self._on_demand = on_demand
        self._busy_wait_s = busy_wait_s
        self._is_started = False
        self._may_rest = True
        self._thread: threading.Thread | None = None
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.

    def start(self) -> None:
        """Start the thread, or let `wake` do so."""
        self._is_started = True
        if not self._on_demand or self._woken.is_set():
            self._start_thread()

    def _start_thread(self) -> None:
        with self._lock:
            if self._thread is None and self._is_started and not self._stopped.is_set():
                thread = OutboxThread(target=self._run, name=f"outbox: {self._activity}", daemon=True)
                thread.start()
                self._thread = thread

    def wake(self) -> None:
        """Run the next step now."""
        if not self._woken.is_set():
            self._woken.set()
        if self._on_demand:
            with suppress(RuntimeError):  # The process has too many threads. The next call tries again.
                self._start_thread()

    def wake_if_resting(self) -> None:
        """Run the next step now, unless it is due within `busy_wait_s` anyway."""
        if self._may_rest:
            self.wake()

    def stop(self) -> None:
        """End the thread after its current step."""
        self._stopped.set()
        self._woken.set()

    def is_alive(self) -> bool:
        """Return whether the thread has started and not yet ended."""
        thread = self._thread
        return thread is not None and thread.is_alive()

    def join(self, timeout_s: float) -> None:
        """Wait for a stopped thread to end."""
        if (thread := self._thread) and thread.is_alive():
            thread.join(timeout_s)

    def position(self) -> object:
        """Return the current step's instruction, or None between steps. Equal values in a row suggest a stuck step."""
        stack = self._stack_in_step
        frame = None if stack is None else stack.frame()
        return None if frame is None else (frame, frame.f_lasti)

    def _run(self) -> None:
        stack = Stack()
        while not self._stopped.is_set():
            self._may_rest = True
            self._woken.clear()
            self._stack_in_step = stack
            try:
                wait_s = self._step()
            except Exception as error:  # noqa: BLE001 - the worker depends on this thread
                self.report(error)
                self._stopped.wait(_RETRY_S)
                continue
            finally:
                self._stack_in_step = None
            self._may_rest = wait_s > self._busy_wait_s
            if wait_s > 0 and not self._stopped.is_set():
                self._woken.wait(POLL_S if wait_s == IDLE else wait_s)
            with self._lock:
                if self._on_demand and wait_s == IDLE and not self._woken.is_set():
                    self._thread = None
                    return
        with suppress(OutboxError):
            self._finish()

    def report(self, error: Exception) -> None:
        """Log the error of a step, at most once a minute."""
        now = time.monotonic()
        if now - self._warned_at < _WARNING_INTERVAL_S or self._stopped.is_set():
            return
        self._warned_at = now
        if self._waits_for_log:
            self._log_error(error)
        else:
            log_in_background(self._log_error, error)

    def _log_error(self, error: Exception) -> None:
        if isinstance(error, OutboxError):
            _log.warning("%s failed and will be retried: %s", self._activity, error)
        else:
            _log.error("%s failed and will be retried", self._activity, exc_info=error)


def start_reading(read: Callable[[], _T]) -> Callable[[], _T]:
    """Start a read in another thread. Returns a function that waits for its result, or raises its error."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(read())
        except Exception as error:  # noqa: BLE001 - `result` raises it
            future.set_exception(error)

    def result() -> _T:
        thread.join()
        return future.result()

    thread = OutboxThread(target=run, name="outbox: reading", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # The process is exiting, or has too many threads.
        return read
    return result
