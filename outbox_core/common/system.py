"""Time and randomness in a process: the clock, time limits, retries until a deadline, and heartbeats."""

from __future__ import annotations

import math
import random
import secrets
import signal
import sys
import threading
import time
from abc import ABC, abstractmethod
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeAlias, TypeVar

from outbox_core.common.process import PerProcess
from outbox_core.common.wait_budget import reserve_pause
from outbox_core.errors import AccessDeniedError, BotOverstayedError, NoDefaultServerError, TransientError

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta
    from types import FrameType


_CLOCK_ID = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""BOOTTIME advances during suspend, so leases that expire then are detected."""

_REPEAT_S = 1.0
"""Interval between interrupts if the code keeps running."""

_DEFER_S = 0.002
"""Retry delay if the current frame cannot be interrupted safely."""

_MAX_DEFER_S = 1.0
"""Unsafe moments are brief. Code that seems unsafe for this long is waiting, as PyMongo does to find a server."""

_MIN_DELAY_S = 1e-6

_REMINDER_SIGNAL: int = getattr(signal, "SIGRTMAX", getattr(signal, "SIGVTALRM", 0))
"""Applications rarely use a real-time signal, but only Linux has them."""

_GRACE_S = 0.05
"""If a step's alarm is handled this late, C code that it could not interrupt has finished. The step then has as long
again to return, because a retry would repeat the effect of that code, such as a statement that psycopg2 committed."""

_FRAGILE = (
    # These would swallow the error, or report it as another.
    "celery.utils.saferepr.",
    "kombu.serialization.",
    "kombu.utils.encoding.",
    "threading.Thread.start",
    # These would leave a lock or a context variable in the wrong state.
    "threading.Condition._",
    "pymongo._csot._TimeoutContext.",
    "outbox_core.engine.run.running.assigned.",
)
"""Prefixes of the names of functions that are not interrupted, even in the code that they call."""


_writer = PerProcess(partial(secrets.token_hex, 16))


_T = TypeVar("_T")

_INITIAL_BACKOFF_S = 0.02
_MAX_BACKOFF_S = 1.0

MAX_WAIT_S = 0.5
"""The clock is read at least this often, because it also advances while the machine is suspended."""


class Clock(Protocol):
    """The local clock. It only bounds local work; server time decides what is due."""

    def monotonic(self) -> float:
        """Return monotonic seconds, including time during which the machine was suspended."""

    def sleep(self, seconds: float) -> None:
        """Wait."""


class Entropy(Protocol):
    """A source of randomness."""

    def token(self) -> str:
        """Return a globally unique id."""

    def jitter(self) -> float:
        """Return a number from 0.8 to 1.2."""


SoftLimit: TypeAlias = "tuple[timedelta, type[Exception]]"
"""A duration, and the exception that is raised once when it has passed."""


class Interrupt:
    """Time limits on user code. This base class never interrupts: the lease expires, and late writes are fenced out."""

    def limit(self, duration: timedelta | None, soft: SoftLimit | None = None) -> AbstractContextManager[None]:  # noqa: ARG002 - for subclasses
        """Return a context manager that raises BotOverstayedError in code that runs longer than `duration`.

        The error is raised only inside the block, and repeatedly until it exits. Code that the process cannot interrupt
        keeps running.
        """
        return nullcontext()

    def repeating(self, period: timedelta, error: type[Exception]) -> AbstractContextManager[None]:  # noqa: ARG002 - for subclasses
        """Like `limit`, but raise `error` after each `period`. The limits of enclosing blocks still apply."""
        return nullcontext()

    def relaying(self, error: type[Exception]) -> AbstractContextManager[None]:  # noqa: ARG002 - for subclasses
        """Return a context manager that keeps the `error` of a pool's time limit from being lost or doing damage."""
        return nullcontext()


def writer_id() -> str:
    """Return the random id that identifies this process as an event's writer. It changes after a fork."""
    return _writer.get()


class SystemClock:
    """The operating system's clock."""

    def monotonic(self) -> float:
        """Return monotonic seconds, including time suspended."""
        return time.clock_gettime(_CLOCK_ID)

    def sleep(self, seconds: float) -> None:
        """Block this thread."""
        time.sleep(seconds)


class SystemEntropy:
    """Randomness that is safe across a fork, because tokens come from the operating system."""

    def token(self) -> str:
        """Return 128 random bits in hexadecimal."""
        return secrets.token_hex(16)

    def jitter(self) -> float:
        """Return a number from 0.8 to 1.2."""
        return random.uniform(0.8, 1.2)  # noqa: S311 - retry jitter only; reseeded after a fork


class SignalInterrupt(Interrupt):
    """Enforces time limits with the real-time timer (SIGALRM).

    Works only in the main thread, where prefork workers run tasks. Does nothing in other threads or without
    `setitimer`. It interrupts sleeps, socket waits and Python code, but not C code that never checks for signals. The
    interrupt is briefly deferred in a fragile function, and while `may_interrupt` returns False for the current frame.
    """

    def __init__(self, may_interrupt: Callable[[FrameType | None], bool] = lambda _: True) -> None:
        self._may_interrupt = may_interrupt

    def limit(self, duration: timedelta | None, soft: SoftLimit | None = None) -> AbstractContextManager[None]:
        """Return a context manager that sets the timer for its block."""
        alarms = [_Alarm(soft[1], soft[0].total_seconds(), math.inf, self._may_interrupt)] if soft else []
        if duration:
            seconds = duration.total_seconds()
            alarms.append(_Alarm(BotOverstayedError, seconds, _REPEAT_S, self._may_interrupt, (duration,)))
        return _AlarmBlock(alarms) if alarms else nullcontext()

    def repeating(self, period: timedelta, error: type[Exception]) -> AbstractContextManager[None]:
        """Return a context manager that sets the timer for its block, unless the application's will ring earlier."""
        seconds = period.total_seconds()
        if _timer.is_foreign_within(seconds):
            return nullcontext()
        return _AlarmBlock([_Alarm(error, seconds, seconds, self._may_interrupt, has_grace=True)], _Reminder(seconds))

    def relaying(self, error: type[Exception]) -> AbstractContextManager[None]:
        """Return a context manager that uses the timer only if the error is deferred, or a finalizer discards it."""
        handler: Any = signal.getsignal(signal.SIGUSR1) if hasattr(signal, "SIGUSR1") else None
        is_pools = getattr(handler, "__module__", None) == "billiard.pool"
        if is_pools and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGUSR1, partial(_timer.relay, handler))
        # The pool may kill the process a second later, so the error is deferred for less than that.
        return _AlarmBlock([_Alarm(error, math.inf, math.inf, self._may_interrupt, max_defer_s=_MAX_DEFER_S / 2)])


@dataclass(eq=False)
class _Alarm:
    """An error that is raised after `first_s`, and then every `period_s`."""

    error: type[BaseException]
    first_s: float
    period_s: float
    may_interrupt: Callable[[FrameType | None], bool]
    args: tuple[object, ...] = ()
    max_defer_s: float = _MAX_DEFER_S
    has_grace: bool = False
    due_at: float = math.inf

    def is_safe_in(self, frame: FrameType | None) -> bool:
        """Return whether the error may be raised in this frame."""
        caller = frame
        while caller is not None:
            if f"{caller.f_globals.get('__name__')}.{caller.f_code.co_qualname}".startswith(_FRAGILE):
                return False
            caller = caller.f_back
        return self.may_interrupt(frame)


class _Timer:
    """The process's one timer, which rings for the earliest alarm. Without any, it belongs to the application."""

    def __init__(self) -> None:
        self.alarms: list[_Alarm] = []
        self._previous: tuple[Any, float, float] | None = None
        """While the timer is borrowed: the application's handler, and its timer's due time and interval."""

    def is_foreign_within(self, seconds: float) -> bool:
        is_foreign = self._previous is None and hasattr(signal, "getitimer")
        return is_foreign and 0 < signal.getitimer(signal.ITIMER_REAL)[0] <= seconds

    def update(self) -> None:
        """Set the timer after a change of the alarms."""
        due_at = min([math.inf, *map(attrgetter("due_at"), self.alarms)])
        if due_at == math.inf and self._previous is None:
            return
        left_s, interval_s = signal.setitimer(signal.ITIMER_REAL, 0)
        if due_at < math.inf:
            handler = signal.signal(signal.SIGALRM, self.ring)
            self._previous = self._previous or (handler, time.monotonic() + (left_s or math.inf), interval_s)
            left_s = due_at - time.monotonic()
            signal.setitimer(signal.ITIMER_REAL, left_s if left_s > 0 else _DEFER_S, _REPEAT_S)
        elif self._previous is not None:
            (handler, due_at, interval_s), self._previous = self._previous, None
            # A handler that was set outside of Python cannot be restored.
            signal.signal(signal.SIGALRM, signal.SIG_DFL if handler is None else handler)
            if due_at < math.inf:
                signal.setitimer(signal.ITIMER_REAL, max(due_at - time.monotonic(), _MIN_DELAY_S), interval_s)

    def ring(self, number: int, frame: FrameType | None) -> None:
        # Raising while the alarms change could leave the timer running. It rings again after _REPEAT_S.
        if not self.alarms or (frame is not None and frame.f_code in _OWN_CODE):
            return
        alarm = min(self.alarms, key=attrgetter("due_at"))
        late_s = time.monotonic() - alarm.due_at
        if number != signal.SIGALRM and late_s < 0:
            return
        if alarm.has_grace and late_s > _GRACE_S:
            alarm.has_grace = False
            alarm.due_at = time.monotonic() + _GRACE_S
            self.update()
            return
        if not alarm.is_safe_in(frame) and late_s < alarm.max_defer_s:
            signal.setitimer(signal.ITIMER_REAL, _DEFER_S, _REPEAT_S)
            return
        alarm.due_at = time.monotonic() + alarm.period_s
        self.update()
        raise alarm.error(*alarm.args)

    def relay(self, handler: Callable[[int, FrameType | None], object], number: int, frame: FrameType | None) -> None:
        """Call the pool's handler for its soft limit. At an unsafe moment, set the alarm of `relaying` instead."""
        alarm = next((one for one in self.alarms if one.first_s == math.inf), None)
        if alarm is None or alarm.is_safe_in(frame):
            handler(number, frame)
        else:
            alarm.due_at = time.monotonic()
            self.update()


_timer = _Timer()


class _AlarmBlock:
    """Applies alarms to a block in the main thread."""

    def __init__(self, alarms: list[_Alarm], reminder: _Reminder | None = None) -> None:
        self._alarms = alarms
        self._reminder = reminder
        self._usable = hasattr(signal, "setitimer") and threading.current_thread() is threading.main_thread()
        self._outer_count = len(_timer.alarms)
        self._previous_hook = sys.unraisablehook

    def __enter__(self) -> None:
        if self._usable:
            if self._reminder:
                signal.signal(_REMINDER_SIGNAL, _timer.ring)
                self._reminder.__enter__()
            sys.unraisablehook = self.on_discarded
            for alarm in self._alarms:
                alarm.due_at = time.monotonic() + alarm.first_s
            _timer.alarms += self._alarms
            _timer.update()

    def __exit__(self, *exc: object) -> None:
        if self._usable and set(self._alarms) <= set(_timer.alarms):
            del _timer.alarms[self._outer_count :]  # Also those of an inner block whose exit was interrupted.
            _timer.update()
            if sys.unraisablehook == self.on_discarded:
                sys.unraisablehook = self._previous_hook
        if self._usable and self._reminder:
            self._reminder.__exit__()

    def on_discarded(self, unraisable: sys.UnraisableHookArgs) -> None:
        """Raise an alarm's error again if it has interrupted a finalizer, such as `AsyncResult.__del__`."""
        for alarm in self._alarms:
            if alarm.error is unraisable.exc_type and threading.current_thread() is threading.main_thread():
                alarm.due_at = time.monotonic() + _DEFER_S
                _timer.update()
                return
        self._previous_hook(unraisable)


_OWN_CODE = frozenset(
    one.__code__
    for one in (_AlarmBlock.__enter__, _AlarmBlock.__exit__, _AlarmBlock.on_discarded, _Timer.update, _Timer.ring)
)


def retry_transient(clock: Clock, deadline: float, call: Callable[[], _T], *, retry_denied: bool = False) -> _T:
    """Retry `call` on TransientError with exponential backoff, until `deadline` or the end of the wait budget.

    `deadline` is in monotonic time, and `call` must be safe to repeat. AccessDeniedError and NoDefaultServerError are
    raised immediately unless `retry_denied` is set, which is for writes whose loss would repeat finished work.
    """
    backoff = _INITIAL_BACKOFF_S
    while True:
        try:
            return call()
        except TransientError as error:
            denied = isinstance(error, AccessDeniedError | NoDefaultServerError) and not retry_denied
            if clock.monotonic() + backoff >= deadline or denied or not reserve_pause(backoff):
                raise
        clock.sleep(backoff)
        backoff = min(2 * backoff, _MAX_BACKOFF_S)


class Heartbeat(ABC):
    """A context manager that runs `_beat` in a thread until its block ends."""

    def __init__(self, thread_name: str) -> None:
        self._stop = threading.Event()
        # The copied context gives the thread's log records the same tenant and claim.
        self._thread = threading.Thread(target=partial(copy_context().run, self._beat), name=thread_name, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stop.set()
        self._thread.join()

    def _stopped_within(self, seconds: float) -> bool:
        """Wait for at most `seconds`, and return whether the block has ended."""
        return self._stop.wait(min(max(0.0, seconds), MAX_WAIT_S))

    @abstractmethod
    def _beat(self) -> None:
        """Renew until `_stopped_within` returns True."""


class _Reminder(Heartbeat):
    """Rings with another signal after each period, because a function's own `signal.alarm` replaces the timer."""

    def __init__(self, period_s: float) -> None:
        super().__init__("outbox-time-limit")
        self._period_s = period_s

    def _beat(self) -> None:
        while not self._stopped_within(self._period_s + _GRACE_S):
            signal.pthread_kill(threading.main_thread().ident or 0, _REMINDER_SIGNAL)
