"""Limit the total time that one call in an application waits for its servers, over all its commands and retries.

A command that succeeds promptly is not counted, so a call with many commands does not fail on a healthy server.
"""

from __future__ import annotations

import math
import time
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import timedelta

_T = TypeVar("_T")

# Each is a multiple of OP_TIMEOUT. A call ends within twice that, which leaves time for an abort and prompt commands.
_TOTAL = 1.6
_ABORT = 0.1
_BROKER = 0.6
_PROMPT = 0.05

_LEAST_S = 0.001
"""To a driver, a timeout of 0 means no limit."""


@dataclass(slots=True)
class _Budget:
    op_timeout_s: float
    left_s: float
    has_ended: bool = False
    """A thread that the call has started may keep a copy of its context."""


class _Call(NamedTuple):
    """How the waits of the current call are counted."""

    budget: _Budget | None = None
    queued_s: float = 0.0
    """The time for which it has waited for a thread, if that counts."""
    is_callers: bool = False
    """Whether the commands are the application's own."""


_NO_CALL = _Call()
_call: ContextVar[_Call] = ContextVar("outbox_wait_budget", default=_NO_CALL)
_failed_at = -math.inf
"""When a call of this process last failed."""


def _current() -> _Budget | None:
    budget = _call.get().budget
    return None if budget is None or budget.has_ended else budget


@contextmanager
def wait_budget(op_timeout: timedelta) -> Iterator[None]:
    """Give the block a budget, unless an enclosing block has one."""
    global _failed_at  # noqa: PLW0603 - any thread may read it
    if _current() is not None:
        yield
        return
    call = _call.get()
    budget = _Budget(op_timeout.total_seconds(), _TOTAL * op_timeout.total_seconds() - call.queued_s)
    token = _call.set(call._replace(budget=budget))
    try:
        yield
    except TransientError:
        _failed_at = time.monotonic()
        raise
    finally:
        budget.has_ended = True
        _call.reset(token)


@contextmanager
def without_budget() -> Iterator[None]:
    """Exempt the block from the budget of an enclosing one."""
    token = _call.set(_call.get()._replace(budget=None))
    try:
        yield
    finally:
        _call.reset(token)


def queued(function: Callable[[], _T]) -> Callable[[], _T]:
    """Wrap a function that will wait for a thread. That time counts if another call fails meanwhile.

    The result must run in a context of its own.
    """
    queued_at = time.monotonic()

    def run() -> _T:
        if _failed_at > queued_at:
            _call.set(_call.get()._replace(queued_s=time.monotonic() - queued_at))
        return function()

    return run


def has_budget() -> bool:
    """Return whether the current call has a budget."""
    return _current() is not None


def is_spent() -> bool:
    """Return whether the current call may wait no longer."""
    budget = _current()
    return budget is not None and budget.left_s <= 0


def renew_budget() -> None:
    """Give the current call its whole budget again. Its retries still end after GAP_GRACE."""
    if (budget := _current()) is not None:
        budget.left_s = _TOTAL * budget.op_timeout_s


def allowed_wait(usual_s: float, *, is_abort: bool = False) -> float:
    """Return how long the next command may take. An abort always gets some time, because it releases locks."""
    budget = _current()
    if budget is None:
        return usual_s
    least_s = _ABORT * budget.op_timeout_s if is_abort else _LEAST_S
    return min(usual_s, max(budget.left_s, least_s))


def allowed_broker_wait(silence_s: float) -> float:
    """Return how much longer the current call may wait for a broker or a result backend. It may be negative.

    Those get only the first part of the budget, because what they do not take must still be stored. That part is at
    least `silence_s`, the time that it takes to find that a server is silent.
    """
    budget = _current()
    if budget is None:
        return math.inf
    spent_s = _TOTAL * budget.op_timeout_s - budget.left_s
    return max(_BROKER * budget.op_timeout_s, silence_s) - spent_s


@contextmanager
def counted_wait() -> Iterator[None]:
    """Take the block's time from the budget, unless it succeeds promptly."""
    budget = _current()
    if budget is None:
        yield
        return
    started = time.monotonic()
    free_s = 0.0
    try:
        yield
        free_s = math.inf if _call.get().is_callers else _PROMPT * budget.op_timeout_s
    finally:
        taken_s = time.monotonic() - started
        if taken_s > free_s:
            budget.left_s -= taken_s


@contextmanager
def callers_commands() -> Iterator[None]:
    """Count only the commands that fail in the block, which runs the application's code."""
    token = _call.set(_call.get()._replace(is_callers=True))
    try:
        yield
    finally:
        _call.reset(token)


def reserve_pause(seconds: float) -> bool:
    """Take the pause before a retry from the budget. Returns False if it would leave no time for the retry."""
    budget = _current()
    if budget is None:
        return True
    if budget.left_s <= seconds:
        return False
    budget.left_s -= seconds
    return True
