"""Make a call that was not merged wait for its task's unique key; see `engine/keys/turns.py`."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.user_code import catchable
from outbox_core.engine.keys.turns import KEYLESS, Turn, line_of
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.flow import Placement
from outbox_core.engine.model.outcomes import Postponed, Rerouted
from outbox_core.errors import InvalidInputError, StrictModeError
from outbox_core.events.transaction import retry_transaction
from outbox_core.tasks.sending.calls import unique_scope

if TYPE_CHECKING:
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.running.attempt import Attempt

_SHORTEST_WAIT = timedelta(seconds=1)
_LONGEST_WAIT = timedelta(seconds=30)


def take_turn(attempt: Attempt, request: dict[str, Any]) -> Outcome | None:
    """Take an exclusive task's unique key, or return the outcome of a call that cannot run. Raises TransientError.

    The worker computes the key, so this also covers calls by name and a chord's body. A task that declares an ordering
    key needs no turn, because that key keeps its calls apart.
    """
    run = attempt.run
    has_key = run.call.unique_key and not run.call.awaits_key
    if has_key or attempt.task.outbox_flow.ordering_key or run.exhausted or KEYLESS in run.effect.trace:
        return None
    try:
        key = run.call.unique_key or _key_of(attempt, request)
    except StrictModeError as error:
        return attempt.fail(request, error)
    return _take(attempt, request, key) if key else None


def _take(attempt: Attempt, request: dict[str, Any], key: str) -> Outcome | None:
    run = attempt.run
    effect = run.effect
    effects = run.store.effects
    turn = retry_transaction(
        run.store, run.runtime, lambda opened: effects.take_key(opened.transaction, effect, run.claim_id, key)
    )
    if turn is Turn.TAKEN:
        run.call = replace(run.call, unique_key=key, awaits_key=False)
    elif turn is Turn.BLOCKED:
        run.job.result.committed = True
        return Rerouted(Placement(str(effect.queue), effect.rank, line_of(key)))
    elif turn is Turn.LATER:
        delay = min(max((run.now() - effect.created_at) / 10, _SHORTEST_WAIT), _LONGEST_WAIT)
        return Postponed(delay, "another call has its unique key", deadline=run.now() + _LONGEST_WAIT)
    elif UNDOING not in effect.trace:  # An undo works on behalf of the task that has the key.
        text = (
            f"task {attempt.task.name}: a task that waits for this call has its unique key, so the call could never "
            "run; call a plain function instead, or pass wait=False to step.call"
        )
        return attempt.fail(request, InvalidInputError(text))
    return None


def _key_of(attempt: Attempt, request: dict[str, Any]) -> str:
    """Return the call's unique key, or "" if it has none. Raises StrictModeError."""
    task = attempt.task
    try:
        unique = task.outbox_unique.unique(unique_scope(task, request), request["args"], request["kwargs"], None)
    except catchable() as error:  # Key functions are user code.
        detail = f"task {task.name}: its key function raised {type(error).__name__}"
        checks_of(task.app).fail(Check.CALL_WITHOUT_KEY, task.name, detail, example=request["id"])
        return ""
    return unique.key if unique else ""
