"""The tasks that `self.step.call` starts. They are the header of a stored chord, whose end resumes the caller."""

from __future__ import annotations

import re
from dataclasses import replace
from datetime import timedelta
from functools import partial, reduce
from hashlib import sha256
from itertools import islice
from operator import or_
from typing import TYPE_CHECKING, Any

from celery.canvas import Signature, chord, chunks, group, maybe_signature

from outbox_core.common.ids import is_built_in, task_key
from outbox_core.common.reused_ids import keeps_dropped
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.chords import RESUME, stored_members
from outbox_core.engine.workflows.steps import MAX_STARTED_BYTES, require_room, uncounted_size
from outbox_core.engine.workflows.store.reruns import Rerun
from outbox_core.errors import InvalidInputError, RetryLater, TransientError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.canvas.collecting import collected
from outbox_core.tasks.canvas.limits import refuse_canvas_deadlines, require_headers_fit
from outbox_core.tasks.canvas.signatures import (
    CANVASES,
    HELD_KEYS,
    SOLE_MEMBER,
    WITHIN_KEYS,
    first_durable,
    held_keys,
    refuse_held_limit,
    tasks_in,
)
from outbox_core.tasks.current import Canvas, current_canvas
from outbox_core.tasks.output.streams import positions_after, sharing_stream
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.task import calling_task
from outbox_core.tasks.values.encoding import encode_call_result
from outbox_core.tasks.values.errors import encode_error
from outbox_core.tasks.values.hashing import MAX_ITEMS, Given, hash_arguments

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.chords import Chord
    from outbox_core.engine.workflows.steps import Caller, StoredStep, Workflow
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.claimed import ClaimedTask
_DROPS_RESULT = "outbox_drops_result"
"""The option of a call by `outbox.undo`, which needs no results, and has no pages for a thousand of them."""
_SMALL_CHARS = 500
"""The length up to which a result stays in a document that is filling. A reference to a chunk is nearly as long."""
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def require_durable(app: Any, signature: object, method: str = "step.call") -> None:
    """Raise InvalidInputError unless this is a signature with a durable task, or an empty group."""
    if not isinstance(signature, Signature):
        raise InvalidInputError(f"{method} takes a signature such as task.s(), not {signature!r:.80}")
    if not is_empty(signature) and first_durable(app, signature) is None:
        raise InvalidInputError(f"{method} needs a durable task, and {signature!r:.80} has none")
    refuse_canvas_deadlines(app, signature)


def is_group_call(app: Any, chord: Chord) -> bool:
    """Return whether a chord is that of a `step.call` of a group."""
    body = decode_message(chord.body, app, app.conf.task_serializer)["args"][0]
    _task_id, _call_id, is_group = body["args"]
    return bool(is_group)


def is_empty(signature: Any) -> bool:
    """Return whether a signature is a group without members."""
    return isinstance(signature, group) and not signature.tasks


def start_call(task: Any, run: ClaimedTask, step: StoredStep, signature: Any) -> StoredStep:
    """Store the signature's tasks in the current transaction, and return the step that waits for them."""
    require_headers_fit(task.app, signature, is_awaited=True)
    effect = run.effect
    call_id = run.entropy.token()
    signature = flattened(signature)
    digests = tuple(_digests(signature))
    is_group = isinstance(signature, group)
    header = signature if is_group else [signature]
    request = (calling_task(task.app) or task).request
    held = [*held_keys({"chord": request.chord, "chain": request.chain}), *run.held_keys]
    held += signature.options.get(WITHIN_KEYS, ())
    held = [key for key in held if key]
    refuse_held_limit(task.app, signature, held)
    options = {"serializer": task.serializer, HELD_KEYS: held}
    if not signature.subtask_type:
        options[SOLE_MEMBER] = True
    if is_built_in(task.name):
        options[_DROPS_RESULT] = True
    body = Signature(RESUME, (effect.task_id, call_id, is_group), app=task.app, **options)
    positions = positions_after(effect, step.label)
    workflow = run.call.workflow
    repeats = workflow is not None and any(failed.key == step.key for failed in workflow.set_aside)
    with (
        sharing_stream(effect, positions, repeats=repeats),
        assigned(keeps_dropped, False),
        collected(task.app, effect.queue.name, follows=True),
    ):
        result = chord(header, body, app=task.app).apply_async()
    children = tuple(dict.fromkeys(_task_ids(result.parent)))
    size = _group_size(signature, result.parent)
    return replace(
        step, call_id=call_id, chord_id=result.parent.id, children=children, digests=digests, group_size=size
    )


def _group_size(signature: Any, result: Any) -> int | None:
    """Return the `group_size` of a call's step."""
    if isinstance(signature, group):
        return _count_members(result)
    parts = signature.tasks if signature.subtask_type == "chain" else [signature]
    return 0 if any(isinstance(part, group | chord) for part in parts) else None


def build_call(task: Any, run: ClaimedTask, step: StoredStep, signature: Any) -> tuple[StoredStep, Sequence[NewTask]]:
    """Like `start_call`, but return the calls too, instead of storing them."""
    canvas = Canvas(task.app, run.effect.queue.name, subscribes=False)
    with assigned(current_canvas, canvas):
        waiting = start_call(task, run, step, signature)
    return waiting, canvas.calls


def digests_of(signature: Any) -> tuple[str, ...]:
    """Return a hash of the name and arguments of each task in a signature, in order."""
    return tuple(_digests(flattened(signature)))


def given_by_signature(signature: object) -> Given:
    """Return the arguments by which the step of a signature is recognized. A canvas has a hash for each task."""
    if not isinstance(signature, Signature):
        return Given()
    if signature.subtask_type not in CANVASES:
        return Given(signature.task, signature.args, signature.kwargs)
    tasks = islice(tasks_in(signature), MAX_ITEMS)
    return Given(None, [[hash_arguments(None, task["args"], task["kwargs"]) for task in tasks]])


def _digests(signature: Any) -> Iterator[str]:
    for task in tasks_in(signature):
        text = repr((task["task"], list(task["args"]), sorted(task["kwargs"].items())))
        yield sha256(_ADDRESS.sub("", text).encode(errors="replace")).hexdigest()[:12]


def flattened(signature: Any) -> Any:
    """Return a copy without `chunks`, which Celery cannot make a member of a chord, and without groups in groups."""
    if _is_chunks(signature):
        return chunks.from_dict(signature, app=signature.app).group().set(**signature.options)
    copy = signature.clone()
    if copy.subtask_type not in {"chain", "group"}:
        return copy
    parts = [maybe_signature(one, app=copy.app) for one in copy.tasks]
    if copy.subtask_type == "group":
        copy.tasks = [member for one in parts for member in _members(one)]
    elif any(map(_is_chunks, parts)):
        return reduce(or_, map(flattened, parts)).set(**copy.options)
    return copy


def _is_chunks(signature: Any) -> bool:
    """A copy of one is a plain signature."""
    return bool(signature["task"] == "celery.chunks")


def _members(signature: Any) -> list[Any]:
    """Celery would reverse the members of a group inside a group."""
    expanded = flattened(signature)
    if expanded.subtask_type != "group":
        return [expanded]
    shared = {name: value for name, value in expanded.options.items() if name != "task_id"}
    return [member.set(**{**shared, **member.options}) for member in expanded.tasks]


def _count_members(result: Any) -> int:
    return sum(map(_count_members, result.results)) if hasattr(result, "results") else 1


def _task_ids(result: Any) -> Iterator[str]:
    while result is not None:
        if hasattr(result, "results"):
            for member in result.results:
                yield from _task_ids(member)
        else:
            yield result.id
        result = result.parent


def end_call(
    app: Any, run: ClaimedTask, body: Any, chord_id: str, outcome: list[Any] | BaseException, ended_at: datetime | None
) -> bool:
    """Store a chord's results or its failure in its step, and return whether that has a value now. Safe to repeat."""
    task_id, call_id, is_group = body.args
    caller = run.store.effects.caller(task_id)
    if caller is None:
        return False
    workflow = caller.workflow
    found = _find_call(workflow, call_id)
    if found is None:
        return False
    position, step = found
    is_set_aside = position not in workflow.steps
    has_failed = bool(step.error) or is_set_aside
    if not _takes_outcome(caller, step, outcome, has_failed=has_failed):
        return False
    if has_failed and caller.state == State.CLAIMED:
        raise RetryLater(timedelta(seconds=1), "the caller is handling the earlier failure")
    if step.started_id and caller.revoked and caller.state == State.CLAIMED and isinstance(outcome, BaseException):
        raise RetryLater(timedelta(seconds=1), "the caller is being stopped")  # See `_takes_outcome`.

    others = {at: other for at, other in workflow.steps.items() if at != position}
    used = sum(other.size for other in others.values()) - uncounted_size(others)
    value = outcome if is_group or isinstance(outcome, BaseException) else outcome[0]
    if body.options.get(_DROPS_RESULT) and not isinstance(outcome, BaseException):
        value = None
    at = ended_at if ended_at and step.started_id else run.now()  # A `receive` compares it with other arrivals.
    waiting = replace(step, chord_id=chord_id, error="", ended_claim="", at=at)
    ended = _ended(app, run, body.options["serializer"], waiting, value, used)

    ended_the_caller = caller.state == State.FAILED and step.ended_claim == caller.claim_id
    if ended_the_caller and ended.value and not caller.revoked and not workflow.undone_by:
        run_in_transaction(run.store, run.runtime, partial(_continue_caller, run, caller, position, ended))
    elif not run.store.effects.end_call(caller, position, ended, idle=has_failed):
        raise _changed(task_id)
    run.announce(caller.queue)
    return bool(ended.value)


def _find_call(workflow: Workflow, call_id: str) -> tuple[int, StoredStep] | None:
    """Return a call's position and step. Unless it was started, one that was set aside gets the next position."""
    for position, step in workflow.steps.items():
        if step.call_id == call_id:
            return position, step
    next_position = workflow.next_position
    for step in workflow.still_set_aside():
        if step.call_id == call_id:
            return step.position if step.started_id else next_position, step
    return None


def _takes_outcome(caller: Caller, step: StoredStep, outcome: object, *, has_failed: bool) -> bool:
    """Return whether an outcome is stored in a step, which either waits or `has_failed` earlier."""
    is_failure = isinstance(outcome, BaseException)
    is_done = caller.state == State.DONE
    is_stopped = is_done or (caller.revoked and caller.state == State.PENDING)
    if is_stopped and is_failure:
        return False  # The step keeps waiting, so that a retry of the caller runs its tasks again.
    if not has_failed:
        return True
    # Only a success replaces a failure, and only if the caller has not continued after that failure.
    return not is_failure and not step.caught and not is_done


def _ended(app: Any, run: ClaimedTask, serializer: str, step: StoredStep, outcome: object, used: int) -> StoredStep:
    try:
        if isinstance(outcome, BaseException):
            failed = replace(step, error=encode_error(app, serializer, outcome))
            if step.started_id:  # Any number of them can fail before the caller's next run.
                require_room(failed, used)
            return failed
        inline = _SMALL_CHARS if step.started_id and used > MAX_STARTED_BYTES else None
        value, chunks = encode_call_result(app, serializer, step, outcome, run.effect.tenant_id, inline)
        ended = step.with_call_value(value)
        require_room(ended, used)
    except InvalidInputError as error:
        return replace(step, error=encode_error(app, serializer, error))
    run.store.effects.store_chunks(chunks)
    return ended


def _continue_caller(
    run: ClaimedTask, caller: Caller, position: int, step: StoredStep, opened: OutboxTransaction
) -> None:
    """Retry a task that the failure of its call had ended, now that the call has succeeded."""
    transaction = opened.transaction
    if not run.store.effects.end_call(caller, position, step, transaction, idle=True):
        raise _changed(caller.task_id)
    effect_id = task_key(run.effect.tenant_id, caller.task_id)
    cause = TransitionValues(why=f"its call {step.label!r} has succeeded")
    run.store.effects.rerun(transaction, [effect_id], [], cause)
    rerun = Rerun(run.store, run.entropy, transaction)
    rerun.reopen(stored_members(caller.members), StoredQueue.parse(caller.queue))
    rerun.finish()


def _changed(task_id: str) -> TransientError:
    return TransientError(f"task {task_id} changed while the result of its call was being stored")
