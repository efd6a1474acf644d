"""The tasks that `self.step.call` starts. They are the header of a stored chord, whose end resumes the caller."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from celery.canvas import Signature, chord, group

from outbox_core.effects.flow import broker_queue
from outbox_core.effects.states import State
from outbox_core.effects.steps import require_room
from outbox_core.errors import ContentionError, InvalidInputError
from outbox_core.tasks.canvas import canvas_of, collected
from outbox_core.tasks.signatures import first_durable
from outbox_core.tasks.step_values import encode_error, encode_value

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.effects.steps import Step
    from outbox_core.tasks.running import ClaimedTask

RESUME = "outbox.resume"
"""The name of the chord's body. No task has it: the chord's end calls `end_call` instead."""


def require_durable(app: Any, signature: object) -> None:
    """Raise InvalidInputError unless this is a signature with a durable task, or an empty group."""
    if not isinstance(signature, Signature):
        raise InvalidInputError(f"step.call takes a signature such as task.s(), not {signature!r:.80}")
    if not is_empty(signature) and first_durable(app, signature) is None:
        raise InvalidInputError(f"step.call needs a durable task, and {signature!r:.80} has none")


def is_empty(signature: Any) -> bool:
    """Return whether a signature is a group without members."""
    return isinstance(signature, group) and not signature.tasks


def start_call(task: Any, run: ClaimedTask, step: Step, signature: Any) -> Step:
    """Store the signature's tasks in the current transaction, and return the step that waits for them."""
    effect = run.effect
    call_id = run.entropy.token()
    is_group = isinstance(signature, group)
    header = signature.clone() if is_group else [signature.clone()]
    body = Signature(RESUME, (effect.event_id, call_id, is_group), app=task.app, serializer=task.serializer)
    with collected(task.app, broker_queue(effect.queue), follows=True):
        result = chord(header, body, app=task.app).apply_async()
        canvas = canvas_of(task.app)
        if canvas and any(call.key and call.key.name == effect.ordering_key for call in canvas.calls):
            raise InvalidInputError(
                f"step {step.label!r}: the task holds this ordering key, so the call could never run"
            )
    return replace(step, call_id=call_id, children=tuple(dict.fromkeys(_task_ids(result.parent))))


def _task_ids(result: Any) -> Iterator[str]:
    while result is not None:
        if hasattr(result, "results"):
            for member in result.results:
                yield from _task_ids(member)
        else:
            yield result.id
        result = result.parent


def end_call(app: Any, run: ClaimedTask, body: Any, outcome: list[Any] | BaseException) -> None:
    """Store a chord's results or its failure in the step that waits for them, if one still does. Safe to repeat."""
    task_id, call_id, is_group = body.args
    serializer = body.options["serializer"]
    effects = run.store.effects
    caller = effects.recipient(task_id)
    if caller is None or caller.state == State.DONE:
        return
    steps = caller.workflow.steps
    position = next((at for at, step in steps.items() if step.call_id == call_id), None)
    if position is None:
        return
    step = replace(steps[position], call_id="", children=(), at=run.now())
    if isinstance(outcome, BaseException):
        ended = replace(step, error=encode_error(serializer, outcome))
    else:
        try:
            value = outcome if is_group else outcome[0]
            ended = replace(step, value=encode_value(app, serializer, step, value))
            require_room(ended, sum(other.size for at, other in steps.items() if at != position))
        except InvalidInputError as error:
            ended = replace(step, error=encode_error(serializer, error))
    if not effects.deliver(caller, position, ended):
        raise ContentionError(f"task {task_id} changed while the result of its call was being stored")
    run.announce(caller.queue)
