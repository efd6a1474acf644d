"""Tell a run that it should stop, in a pool that cannot end it from outside."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class Cancellation:
    """Set when a run is terminated, or loses its claim. A pool process gets one of its own.

    It is `noticed` once the run has acted on it, so that what the run returns is incomplete. It takes no lock, because
    signal handlers set it.
    """

    def __init__(self) -> None:
        self.is_set = False
        self.noticed = False
        self.interrupts: list[Callable[[], object]] = []

    def __reduce__(self) -> tuple[type[Cancellation], tuple[()]]:
        return Cancellation, ()

    def cancel(self) -> None:
        """Set it, and cancel the run's coroutines."""
        if self.is_set:  # A second interruption would end the coroutine's clean-up.
            return
        self.is_set = True
        for interrupt in list(self.interrupts):
            interrupt()


current_cancellation: ContextVar[Cancellation | None] = ContextVar("outbox_cancellation", default=None)
