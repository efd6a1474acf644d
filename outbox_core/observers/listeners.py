"""In-process lifecycle callbacks: listeners, the `notice` callback and the poll report `sink`."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from outbox_core.common.background import OutboxThread
from outbox_core.common.process import PerProcess, new_lock
from outbox_core.common.user_code import (
    catchable,
    require_callbacks,
    require_finished,
    require_synchronous,
    reraise_shutdown,
)
from outbox_core.engine.run.running import acting_for
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.observers.runtime import LifecycleListeners

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable
    from datetime import timedelta

    from outbox_core.observers.consumers import PollReport
    from outbox_core.observers.events import LifecycleEvent

_log = logging.getLogger("outbox.lifecycle")


class ProcessListeners(LifecycleListeners):
    """The lifecycle callbacks of one process. Thread-safe."""

    def __init__(
        self,
        bound: timedelta,
        *,
        notice: Callable[[LifecycleEvent], object] | None = None,
        sink: Callable[[PollReport], object] | None = None,
    ) -> None:
        """`bound` is the maximum time to wait for `notice` or `sink`."""
        require_callbacks(notice=notice, sink=sink)
        self._listeners: list[Callable[[LifecycleEvent], object]] = []
        self._notice = BoundedCall("the notice callback", notice, bound) if notice else None
        self._sink = BoundedCall("the sink callback", sink, bound) if sink else None

    def listen(self, listener: Callable[[LifecycleEvent], object]) -> Callable[[], None]:
        """Call `listener` after each commit in this process. Return a function that unregisters it."""
        require_synchronous(listener, "listener")
        self._listeners = [*self._listeners, listener]

        def unregister() -> None:
            self._listeners = [other for other in self._listeners if other is not listener]

        return unregister

    def committed(self, event: LifecycleEvent) -> None:
        """Report a change that this process has just committed to the listeners, then to `notice`."""
        for listener in self._listeners:
            try:
                with acting_for(event.tenant_id):
                    require_finished(listener(event), "the listener")
            except catchable(BaseException) as error:  # Listeners are user code.
                reraise_shutdown(error)
                # The change is already committed, so the caller must not fail.
                _log.exception("tenant %s: a listener failed at event %s", event.tenant_id, event.event_id)
        if self._notice is not None:
            forbid_in_observer("notify")
            self._notice.call(event)

    def polled(self, report: PollReport) -> None:
        """Report a poll's result to `sink`."""
        if self._sink is not None:
            self._sink.call(report)


class BoundedCall:
    """Calls a function in a thread with a timeout, and logs its exceptions.

    Calls are dropped while an earlier one is running, so at most one thread can hang.
    """

    def __init__(self, what: str, function: Callable[[Any], object], bound: timedelta) -> None:
        self._what = what
        self._function = function
        self._bound_s = bound.total_seconds()
        self._busy = PerProcess(new_lock)

    def call(self, argument: object) -> bool:
        """Return whether the call finished in time, even if it raised."""
        busy = self._busy.get()
        if not busy.acquire(blocking=False):
            _log.warning("%s still hangs; this call is dropped", self._what)
            return False
        thread = OutboxThread(target=self._run, args=(argument, busy), name="outbox-outlet", daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            # The thread limit was reached or the process is exiting. Callbacks are best effort.
            busy.release()
            _log.warning("%s could not be called: %s", self._what, error)
            return False
        thread.join(self._bound_s)
        if thread.is_alive():
            _log.warning("%s took longer than %g s; continuing without waiting", self._what, self._bound_s)
        return not thread.is_alive()

    def _run(self, argument: object, busy: threading.Lock) -> None:
        try:
            require_finished(self._function(argument), self._what)
        except catchable(BaseException) as error:  # Callbacks are user code.
            _log.warning("%s failed: %s", self._what, type(error).__name__)
        finally:
            busy.release()
