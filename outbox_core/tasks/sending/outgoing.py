"""Give the running task a say in each call, event and signal that it makes; see `workflows/sent.py`."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.tasks.current import current_attempt, current_step
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.threads import active_runs, current_origin

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.tasks.current import CurrentAttempt

_T = TypeVar("_T")


_is_covered: ContextVar[bool] = ContextVar("outbox_is_covered", default=False)
"""Whether the code is inside a `run_once`, or inside a call that the running task has already decided about."""


class Outgoing(NamedTuple, Generic[_T]):
    """A call, canvas, event or signal that a task is about to make."""

    what: str
    """Its description, such as "a call of shop.mail"."""
    identity: Callable[[], object]
    """Returns what distinguishes it from others of that description: its chosen id, or else its arguments."""
    send: Callable[[], _T]
    restore: Callable[[Any], _T]
    """Builds the result of `send` from its recorded JSON value, or a stand-in for that result from None."""
    session: object

    def is_in_transaction(self) -> bool:
        """Return whether it joins a transaction, which may still be rolled back."""
        return transaction_of(self.session, None) is not None


def is_made_by_task() -> bool:
    """Return whether a call must go through `send_once`. It is False again while that function sends the call."""
    return not _is_covered.get() and bool(current_attempt.get() or _attempt_of_thread())


def send_once(call: Outgoing[_T]) -> _T:
    """Make a call, unless an earlier run of the task has. Raises if the task must not make it."""
    attempt = current_attempt.get() or _attempt_of_thread()
    with assigned(_is_covered, value=True):
        result: _T = attempt.send_once(call) if attempt else call.send()
    return result


def _attempt_of_thread() -> CurrentAttempt | None:
    """Return the run that has started this thread or its job, unless that run has ended."""
    if not active_runs or (own := current_origin()).is_of_step:
        return None
    run = active_runs.get(own.run)
    return run[1].get(current_attempt) if run else None


def recorded_tenant() -> str:
    """Return the tenant in the record of a call that names none. The stored records of threads have the default one."""
    return current_tenant.get() if current_attempt.get() else DEFAULT_TENANT


def should_revoke() -> bool:
    """Return whether to make a revocation. It needs no record, because a later run may repeat it without harm."""
    attempt = _attempt_outside_steps()
    return not is_replaying() and not (attempt and attempt.is_pausing())


@contextmanager
def writing_once(name: str) -> Iterator[None]:
    """Run the function of a `run_once` that has no receipt. Like a new step, it must follow the open wait."""
    if attempt := _attempt_outside_steps():
        attempt.check_write(f"run_once {name!r}")
    with assigned(_is_covered, value=True):
        yield


def _attempt_outside_steps() -> CurrentAttempt | None:
    return current_attempt.get() if current_step.get() is None and not _is_covered.get() else None
