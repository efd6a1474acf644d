"""A background thread that repeats one step."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable

POLL_S = 1.0

_RETRY_S = 0.5
_WARNING_INTERVAL_S = 60
_log = logging.getLogger("outbox.dispatcher")


class Loop:
    """Calls `step` again after the seconds that it returns, or when woken. It survives every error."""

    def __init__(self, activity: str, step: Callable[[], float], finish: Callable[[], None] = lambda: None) -> None:
        """The thread calls `finish` after its last step."""
        self._finish = finish
        self._activity = activity
        self._step = step
        self._woken = threading.Event()
        self._stopped = threading.Event()
        self._warned_at = -float(_WARNING_INTERVAL_S)
        self._thread = threading.Thread(target=self._run, name=f"outbox: {activity}", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def wake(self) -> None:
        """Run the next step now."""
        if not self._woken.is_set():
            self._woken.set()

    def stop(self) -> None:
        """End the thread after its current step."""
        self._stopped.set()
        self._woken.set()

    def is_alive(self) -> bool:
        """Return whether the thread has started and not yet ended."""
        return self._thread.is_alive()

    def join(self, timeout_s: float) -> None:
        """Wait for a stopped thread to end."""
        if self._thread.is_alive():
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._woken.clear()
            try:
                wait_s = self._step()
            except Exception as error:  # noqa: BLE001 - the worker depends on this thread
                self._report(error)
                self._stopped.wait(_RETRY_S)
                continue
            if wait_s > 0 and not self._stopped.is_set():
                self._woken.wait(wait_s)
        with suppress(OutboxError):
            self._finish()

    def _report(self, error: Exception) -> None:
        now = time.monotonic()
        if now - self._warned_at < _WARNING_INTERVAL_S or self._stopped.is_set():
            return
        self._warned_at = now
        if isinstance(error, OutboxError):
            _log.warning("%s failed and will be retried: %s", self._activity, error)
        else:
            _log.error("%s failed and will be retried", self._activity, exc_info=error)
