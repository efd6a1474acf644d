"""`step.call`, and its halves `step.start` and `Call.get`. `calls.py` builds the tasks that a step stores."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NoReturn

from kombu.utils.uuid import uuid

from outbox_core.common.ids import as_id
from outbox_core.common.reused_ids import STARTED_BY, keeps_dropped
from outbox_core.engine.model.awaited import left_by_failed
from outbox_core.engine.model.causes import current_cause
from outbox_core.engine.model.effect import id_taken
from outbox_core.engine.model.outcomes import Postponed, Suspended
from outbox_core.engine.model.states import State
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.engine.workflows.chords import task_ids
from outbox_core.engine.workflows.steps import StepKind, Wait, wait_target
from outbox_core.engine.workflows.store.reruns import reports_to
from outbox_core.engine.workflows.store.undos import is_undone_if_cancelled
from outbox_core.errors import DefinitiveError, InvalidInputError
from outbox_core.tasks.canvas.signatures import walk
from outbox_core.tasks.current import current_step
from outbox_core.tasks.results import task_results
from outbox_core.tasks.revoking.stopping import revoke_tasks
from outbox_core.tasks.sending.watches import watch_of
from outbox_core.tasks.task import outbox_of
from outbox_core.tasks.values.hashing import NO_ARGUMENTS
from outbox_core.workflows.call_retries import restart_call
from outbox_core.workflows.calls import build_call, flattened, is_empty, require_durable, start_call
from outbox_core.workflows.eager import EagerLog
from outbox_core.workflows.outcomes import eager_outcomes, eager_result, encode_outcomes
from outbox_core.workflows.transactions import transact
from outbox_core.workflows.waits import FOREVER

if TYPE_CHECKING:
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.workflows.log import StepLog

_RETRIED_MEMBER_CHECK = timedelta(seconds=5)


def call(log: StepLog | EagerLog, step: StoredStep, signature: Any, *, propagate: bool) -> Any:
    """Return the result of a signature. Without `propagate`, the errors of its tasks take their results' places."""
    require_durable(log.task.app, signature)
    if not isinstance(propagate, bool):
        raise InvalidInputError(f"step {step.label!r}: propagate must be True or False, not {propagate!r:.80}")
    if step.kind is StepKind.START:
        return _start_alone(log, step, signature, propagate=propagate)
    if isinstance(log, EagerLog):
        with log.running(step):
            return log.result(log.with_value(step, eager_result(signature))) if propagate else eager_outcomes(signature)
    return get(log, _stored_call(log, step, signature, waits=True), propagate=propagate)


def start(log: StepLog | EagerLog, step: StoredStep, signature: Any) -> StoredStep:
    """Store a call without waiting for it, and return its step. An eager call runs in place."""
    require_durable(log.task.app, signature, "step.start")
    if isinstance(log, EagerLog):
        with log.running(step):
            outcome = eager_outcomes(signature)
        error = next(
            (one for one in (outcome if isinstance(outcome, list) else [outcome]) if isinstance(one, Exception)), None
        )
        log.outcomes[step.key] = (outcome if error else log.result(log.with_value(step, outcome)), error)
        return replace(step, started_id=uuid())
    step = _stored_call(log, step, signature, waits=False)
    if step.error and not step.chord_id:  # It could not be started, and the task has caught that.
        log.result(step)
    return step


def get(log: StepLog | EagerLog, step: StoredStep, *, propagate: bool) -> Any:
    """Wait for a stored call, and return its result."""
    if isinstance(log, EagerLog):
        outcome, error = log.outcomes[step.key]
        if error and propagate:
            raise error
        return outcome
    if not step.has_result:
        log.output.require_stored()  # The next run would not know that this run's output was refused.
        log.suspend(step, log.now() + FOREVER)
    if step.error and not propagate and (step.started_id or not step.caught):
        step = _record_outcomes(log, step)
    elif propagate and (failed := log.failures.returned.get(step.key)):
        step = replace(failed, caught=True)  # If its error ends the run, a retry runs the call again.
    return log.result(step, propagate=propagate)


def await_open_calls(log: StepLog, *, is_replaced: bool = False) -> None:
    """Before a task ends, wait for each call that it has neither awaited nor revoked, and raise that call's error.

    It also waits for the revoked ones if it would otherwise pass on a key or its undos while they still work.
    """
    table, gate = log.table, log.gate
    while table.open_calls and not (gate.stopped or gate.refusal or gate.is_closed):
        key = next(iter(table.open_calls))
        is_revoked = table.open_calls.pop(key)
        passes_on = log.run.held_keys or (is_replaced and log.undos.has_any)
        if not is_revoked or table.path.is_expected(*key) or (passes_on and _may_still_work(log, table.steps[key])):
            with log.entered(key, StepKind.CALL, NO_ARGUMENTS) as step:
                if not (step.value or (is_revoked and step.error)):
                    get(log, step, propagate=True)


def _may_still_work(log: StepLog, revoked: StoredStep) -> bool:
    """A revoked task that only waits will be dropped, which takes long if its queue has no free worker."""
    if revoked.has_result:
        return False
    tasks = log.writer.patiently(partial(log.run.store.effects.relatives, revoked.children))
    return any(one.state == State.CLAIMED or one.has_undo or one.undone_by or one.dependent_tasks for one in tasks)


def revoke(log: StepLog | EagerLog, key: StepKey, *, terminate: bool) -> None:
    """Revoke the tasks of a started call. This is the function of a step. A call that has succeeded lists no tasks."""
    if isinstance(log, EagerLog):
        return
    run, step = log.run, log.table.steps[key]
    task_ids = log.writer.patiently(partial(_tasks_to_revoke, run.store.effects, step))
    if step.error and not task_ids and (running := current_step.get()):
        log.failures.idle_revocations[key] = running[1].key
    store, tenant_id = outbox_of(log.task).store, run.effect.tenant_id
    log.writer.patiently(partial(revoke_tasks, store, run.runtime, task_ids, tenant_id, terminate=terminate))


def _tasks_to_revoke(effects: MongoEffectStore, step: StoredStep) -> list[str]:
    """Return the ids of a call's own tasks, and of those that its failed ones have left running, if any can stop."""
    stored = effects.relatives(step.children) if step.children else ()
    read_head = cache(effects.chord_head)
    others = {one.task_id for one in stored if not reports_to(read_head, one.members, step.chord_id)}
    own = [task_id for task_id in step.children if task_id not in others]
    has_failed = step.has_result or any(one.has_failed or one.is_continued for one in stored)
    left = left_by_failed(effects.relatives, own) if has_failed else []
    has_undos = any(is_undone_if_cancelled(one) or one.is_unfinished for one in stored if one.task_id not in others)
    return [*own, *left] if left or has_undos or not step.has_result else []


def _start_alone(log: StepLog | EagerLog, step: StoredStep, signature: Any, *, propagate: bool) -> Any:
    """Commit an independent call together with its step, and return its id."""
    if not propagate:
        raise InvalidInputError(f"step {step.label!r}: propagate has no meaning with wait=False")
    if isinstance(log, EagerLog):
        with log.running(step):
            return signature.clone().apply().id
    if not step.has_result:
        send = partial(_send_alone, log, step, signature)
        step = transact(
            log, step, lambda opened: log.with_value(step, send(opened)), is_quick=not signature.subtask_type
        )
    return log.result(step)


def _send_alone(log: StepLog, step: StoredStep, signature: Any, opened: OutboxTransaction) -> Any:
    """Store an independent call, and return its id. Raises InvalidInputError if its id keeps it from running.

    An unfinished call with equal arguments does the same work. A step that an operator repeats finds its own call.
    """
    if not any("task_id" in one["options"] for one in walk(signature)):
        return signature.clone().apply_async().id
    own_key = log.task.step.idempotency_key
    with assigned(current_cause, {**current_cause.get(), STARTED_BY: own_key}), assigned(keeps_dropped, False):
        result = signature.clone().apply_async()
    for one in task_results(result):
        watched = watch_of(one)
        if not (watched.is_duplicate or hasattr(one, "outbox_tenant")):
            continue
        effects = outbox_of(log.task).tenant(getattr(one, "outbox_tenant", current_tenant.get())).effects
        for stored in effects.relatives([as_id(one.id)], opened.transaction, with_message=True):
            is_live = (stored.is_unfinished or stored.is_continued) and not stored.is_revoked
            if (watched.error or not is_live) and stored.trace_entry(STARTED_BY) != own_key:
                raise InvalidInputError(
                    f"step {step.label!r} cannot start task {stored.name}, because {id_taken(one.id)}; remove the "
                    'task_id, and to run one call at a time, give the task a unique_key and unique_until="finished"'
                )
    return result.id


def _stored_call(log: StepLog, step: StoredStep, signature: Any, *, waits: bool) -> StoredStep:
    """Return a call's step. A new one is stored together with the signature's tasks, or runs the failed ones again."""
    if signature.options.get("undo") is not None:
        log.retries.undone_calls.add(step.key)
    if step.key in log.table.steps:
        return step
    log.output.require_stored()  # The next run would not know that this run's output was refused.
    if is_empty(signature):
        return log.writer.record(replace(log.with_value(step, []), group_size=0))

    failed = log.table.set_aside.get(step.key)
    if waits and failed is None and _may_suspend_with(log, signature):
        _suspend_with_call(log, step, signature)

    def body(transaction: OutboxTransaction) -> StoredStep:
        waiting = None
        if failed is not None and failed.chord_id:
            replay = "" if failed.replay == log.table.workflow.replay else log.table.workflow.replay
            try:
                waiting = restart_call(log.run, failed, signature, transaction, replay)
            except (InvalidInputError, DefinitiveError) as error:  # The task would take it for the call's own error.
                log.gate.refuse(error)
                raise
        if waiting is None:
            if failed is not None and failed.is_id_used:
                problem = (
                    f"step {step.label!r} would start its call again with a new id, but the task has used the old one; "
                    "retry with --from-step at this step, or catch the call's error and start another"
                )
                raise log.gate.refuse(InvalidInputError(problem))
            waiting = start_call(log.task, log.run, step, signature)
            log.writer.require_room(waiting)
        if waits:
            return waiting
        started_id = waiting.chord_id if flattened(signature).subtask_type == "group" else waiting.children[0]
        return replace(waiting, started_id=started_id, began=(failed or step).began)

    return transact(log, step, body, is_quick=not signature.subtask_type)


def _may_suspend_with(log: StepLog, signature: Any) -> bool:
    """Return whether a call can be stored with the run's outcome: it has a new id, and the run ends at once."""
    is_new_task = not signature.subtask_type and "task_id" not in signature.options
    return is_new_task and log.table.path.is_waiting_alone and current_tenant.get() == log.run.effect.tenant_id


def _suspend_with_call(log: StepLog, step: StoredStep, signature: Any) -> NoReturn:
    """End the run. Its outcome stores the step and the called task, which this worker can then start at once."""
    run = log.run
    log.before_work()
    with log.running(step):
        waiting, calls = build_call(log.task, run, step, signature)
        log.writer.require_room(waiting)
    if chunks := [chunk for one in calls for chunk in one.chunks]:
        log.writer.patiently(partial(run.store.effects.store_chunks, chunks))
    with log.gate.lock:
        target = wait_target(step.kind, step.name)
        new_step = (log.table.position_of(waiting.key), waiting)
        if log.gate.stopped is None:
            run.follow_ons += [replace(one, chunks=()) for one in calls]
        log.gate.stop(Suspended(Wait(target, run.now() + FOREVER, log.table.workflow.received, new_step=new_step)))


def _record_outcomes(log: StepLog, step: StoredStep) -> StoredStep:
    """Replace a call's error by each task's result or error."""
    run, writer = log.run, log.writer
    chord = writer.patiently(partial(run.store.effects.chord, step.chord_id))
    if chord is None and not (step.started_id and step.group_size is None):
        raise InvalidInputError(f"step {step.label!r}: the results of its tasks have expired; retry with --from-start")
    if chord and not chord.parts.keys() >= set(task_ids(chord.shape)):  # An operator has retried one meanwhile.
        log.gate.stop(Postponed(_RETRIED_MEMBER_CHECK, f"a task of step {step.label!r} is being retried"))
    encode = partial(encode_outcomes, log.task.app, log.task.serializer, step, chord, run.effect.tenant_id)
    value, chunks = writer.patiently(encode)
    # It keeps the ids of the tasks that may have failed, because those are undone with their caller.
    parts = chord.parts if chord else {}
    children = tuple(one for one in step.children if one not in parts or not parts[one].succeeded)
    ended = replace(step.with_call_value(value), error="", children=children)
    writer.require_room(ended, freed=step.size)
    if chunks:
        writer.store_chunks(chunks)
    writer.record_again(ended)
    if step.started_id:
        log.failures.returned[step.key] = step
        log.failures.order.note_raised(step.key)
    return ended
