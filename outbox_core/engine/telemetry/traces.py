"""Decide which trace a run belongs to, and what its span says about its outcome."""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.common.redaction import redact, without_values
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.outcomes import Crashed, Delivered, Dropped, Failed, Hung, Retried, Suspended
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.workflows.steps import StoredStep

MAX_TURNS = 20
"""How often a task that is not an entity can repeat a wait, or be retried or replaced, in its caller's trace."""

MAX_RUNS = 200
"""How many runs of any task are in its caller's trace. This limits a loop whose steps all have different names."""

_LOOP_WAITS = (StepKind.SLEEP, StepKind.WAIT_FOR, StepKind.RECEIVE, StepKind.CALL)
_REPLACEMENTS = "replaced_task_nesting"


def is_past_trace(effect: Effect, turns: int) -> bool:
    """Return whether a task has left its caller's trace after so many turns of a loop. An entity does after one."""
    return effect.call is not None and turns >= (1 if effect.call.unique_key else MAX_TURNS)


def last_turn(steps: Iterable[StoredStep]) -> StoredStep | None:
    """Return the wait that has been repeated most often, if any has. It counts the turns of a task's loop."""
    repeated = (step for step in steps if step.number > 1 and step.kind in _LOOP_WAITS and not step.started_id)
    return max(repeated, key=attrgetter("number"), default=None)


def starts_own_trace(effect: Effect) -> bool:
    """Return whether a run only links to its caller's trace, because a task that loops may never end."""
    call = effect.call
    if call is None:
        return False
    wait = last_turn(call.workflow.steps.values()) if call.workflow else None
    repeats = wait.number - 1 if wait else 0
    replacements = read_message(call.message).get(_REPLACEMENTS) if _REPLACEMENTS in call.message else 0
    turns = repeats + (replacements if isinstance(replacements, int) else 0)
    return is_past_trace(effect, turns) or call.retries >= MAX_TURNS or effect.claims > MAX_RUNS


def failure_of(effect: Effect, outcome: Outcome | None) -> Failed | None:
    """Return the failure of a run, or None if it has succeeded, waits, or was replaced, ignored or revoked."""
    match outcome:
        case Failed():
            return outcome
        case Retried(cause=cause):
            # A task polls with a `retry` that has no exception. The outbox's own tasks give their reason as one.
            is_waiting = is_built_in(effect.name) and cause.error_class == TransientError.__name__
            return None if is_waiting or cause.error_class in {"", "Retry"} else cause
        case Crashed(error=error):
            return Failed(error, error_class="Crashed")
        case Hung():
            return Failed("its worker was lost too often", error_class="NeverCameBack")
        case _:
            return None


def outcome_attributes(outcome: Outcome | None, hidden: Iterable[str]) -> dict[str, str]:
    """Return how a run has ended, and what a suspended task waits for, without the `hidden` values."""
    match outcome:
        case Delivered():
            return {"outbox.outcome": "succeeded"}
        case Dropped(reason=reason):
            return {"outbox.outcome": reason.value}
        case Suspended(wait=wait) if wait.target:
            return {"outbox.outcome": "suspended", "outbox.waits_for": redact(without_values(wait.target, hidden))}
        case Crashed() | Hung():
            return {"outbox.outcome": "failed"}
        case _:
            return {"outbox.outcome": "interrupted" if outcome is None else type(outcome).__name__.lower()}
