"""Tell a run that it should stop, in a pool that cannot end it from outside."""

from __future__ import annotations

import math
from contextvars import ContextVar
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.errors import BotOverstayedError, RunCancelledError

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from outbox_core.common.system import Clock

KILLING_POOLS = ("prefork", "gevent", "eventlet")
"""The pools that can end a run from outside."""


class Cancellation:
    """A flag that is set when a run is terminated or loses its claim.

    It uses no lock, because signal handlers set it. Pickling it for a pool process gives a new, unset flag.
    """

    def __init__(self) -> None:
        self.is_set = False
        self.is_too_late = False
        """Whether the task's function has ended. A stop may then interrupt its handlers, but not change its ending."""
        self.interrupts: list[Callable[[], object]] = []
        """The functions that `cancel` calls to cancel the run's coroutines."""
        self.left_threads: list[Future[Any]] = []
        """The calls in threads that may have outlived the run's coroutines."""
        self.hard_limit_at = math.inf
        """The monotonic time at which those coroutines reach their hard time limit."""
        self.end_process: Callable[[], None] = lambda: None
        """Exits the process if the run has one to itself, and otherwise does nothing."""

    def __reduce__(self) -> tuple[type[Cancellation], tuple[()]]:
        return Cancellation, ()

    def cancel(self) -> None:
        """Set the flag, and cancel the run's coroutines."""
        if self.is_set:  # A second interruption would end the coroutine's clean-up.
            return
        self.is_set = True
        for interrupt in list(self.interrupts):
            interrupt()


current_cancellation: ContextVar[Cancellation | None] = ContextVar("outbox_cancellation", default=None)


class StopCheck:
    """Answers `is_cancelled` for one call of a task's function, whose time limits begin now.

    A revocation counts only if `is_revoked` is given. It interrupts nothing, so the function's result is kept.
    """

    def __init__(
        self,
        clock: Clock,
        hard: timedelta | None = None,
        soft: timedelta | None = None,
        is_revoked: Callable[[], bool] | None = None,
    ) -> None:
        self._is_revoked = is_revoked
        self.has_seen_revocation = False
        self._cancellation = current_cancellation.get() or Cancellation()
        self._clock = clock
        self._began_at = clock.monotonic()
        self._hard = hard
        self._soft = soft
        self._noticed: BaseException | None = None

    def is_cancelled(self) -> bool:
        """Return whether the function should stop."""
        elapsed = timedelta(seconds=self._clock.monotonic() - self._began_at)
        if self._cancellation.is_set:
            self._noticed = RunCancelledError()
        elif self._hard is not None and elapsed >= self._hard:
            self._noticed = BotOverstayedError(self._hard)
        elif self._is_revoked is not None and self._is_revoked():
            self.has_seen_revocation = True
        is_stopped = self._noticed is not None or self.has_seen_revocation
        return is_stopped or (self._soft is not None and elapsed >= self._soft)

    @property
    def soft_left_s(self) -> float:
        """The seconds until the soft limit. They are negative once it has passed."""
        if self._soft is None:
            return math.inf
        return self._began_at + self._soft.total_seconds() - self._clock.monotonic()

    def call(self, function: Callable[[], object]) -> object:
        """Call the function, and return its result.

        If `is_cancelled` has told it of a cancellation or the hard limit, raise the matching error instead, so that the
        run ends as it would in the prefork pool.
        """
        token = current_check.set(self)
        try:
            result = function()
        except Exception:
            self._raise_if_noticed()
            raise
        finally:
            current_check.reset(token)
        self._raise_if_noticed()
        return result

    def _raise_if_noticed(self) -> None:
        if self._noticed is not None:
            raise self._noticed


current_check: ContextVar[StopCheck | None] = ContextVar("outbox_stop_check", default=None)
