"""Convert SIGINT, SIGTERM and SIGHUP to an exception for orderly shutdown."""

from __future__ import annotations

import contextlib
import signal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType


_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class StopRequested(BaseException):
    """A stop signal was received. Not an Exception, so error handlers do not catch it."""


@contextlib.contextmanager
def stop_signals() -> Iterator[None]:
    """Raise StopRequested on each signal: the first starts a shutdown and the next interrupts it."""

    def on_signal(number: int, frame: FrameType | None) -> None:
        del number, frame
        raise StopRequested

    with _handled_by(on_signal):
        yield


@contextlib.contextmanager
def undisturbed() -> Iterator[None]:
    """Ignore stop signals during a short critical section."""
    with _handled_by(signal.SIG_IGN):
        yield


@contextlib.contextmanager
def _handled_by(handler: Callable[[int, FrameType | None], object] | signal.Handlers) -> Iterator[None]:
    previous = {number: signal.signal(number, handler) for number in _SIGNALS}
    try:
        yield
    finally:
        for number, original in previous.items():
            signal.signal(number, original)
