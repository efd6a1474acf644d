"""The calls, events and signals that a task makes outside its steps."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import assigned
from outbox_core.tasks.current import current_attempt, current_step

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.tasks.current import CurrentAttempt

_in_run_once: ContextVar[bool] = ContextVar("outbox_in_run_once", default=False)


def check_outside_step(what: str, *, has_id: bool) -> None:
    """Check that a running task does not repeat or misplace this. May raise StrictModeError.

    `what` names it, as in "a call of shop.mail".
    """
    if attempt := _attempt_outside_steps():
        attempt.check_call(what, has_id=has_id)
        attempt.note_loose_call(what)


def should_send(what: str, *, has_id: bool) -> bool:
    """Call `check_outside_step`, and return False if a replay discards this."""
    check_outside_step(what, has_id=has_id)
    return not is_replaying()


def should_revoke() -> bool:
    """Like `should_send`, for a revocation, which a later run may repeat without harm."""
    if attempt := _attempt_outside_steps():
        attempt.check_call("a revocation", has_id=True)
    return not is_replaying()


@contextmanager
def writing_once(name: str) -> Iterator[None]:
    """Run the function of a `run_once` that has no receipt. Like a new step, it must follow the open wait."""
    if attempt := _attempt_outside_steps():
        attempt.check_write(f"run_once {name!r}")
    with assigned(_in_run_once, value=True):
        yield


def _attempt_outside_steps() -> CurrentAttempt | None:
    attempt = current_attempt.get()
    return attempt if attempt is not None and current_step.get() is None and not _in_run_once.get() else None
