"""Say what a task is doing and why it has not run, in Celery's words. Its document may be malformed."""

from __future__ import annotations

import shlex
from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.cancellation import KILLING_POOLS
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.outcomes import CANCELLED, DISCARDED, DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.operations.despite import RetryReview, despite_flags
from outbox_core.operations.explain.history import held_text, moment, span, wait_text
from outbox_core.operations.explain.steps import describe_signals, describe_wait
from outbox_core.operations.tasks.model import error_text, is_stopped, stored_task
from outbox_core.tasks.display import one_line
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.explain.context import ExplainContext
    from outbox_core.operations.explain.model import WaitSummary
    from outbox_core.operations.tasks.model import StoredTask

_ENDINGS: Mapping[str, str] = {
    CANCELLED: "cancelled",
    DISCARDED: "failed, and was cancelled",
    DropReason.REVOKED: "revoked",
    DropReason.EXPIRED: "expired",
    DropReason.IGNORED: "raised Ignore",
    DropReason.REPLACED: "replaced by another task",
}
_GUIDE = "docs/how-to/release-workflow.md"


def task_status(context: ExplainContext, effect: StoredEffect, unread: int) -> str:
    """Return one sentence about a task's state. `unread` is the number of its unread signals."""
    task = stored_task(effect, context.now)
    merged = effect.merged_calls
    calls = f"; {merged} later {'call was' if merged == 1 else 'calls were'} merged into it" if merged else ""
    has_error = task.state in {TaskState.FAILED, TaskState.RAISED}
    signals = f"; {unread:,} {'signal is' if unread == 1 else 'signals are'} unread" if unread and has_error else ""
    return _state_text(context, effect, task) + signals + calls


def _state_text(context: ExplainContext, effect: StoredEffect, task: StoredTask) -> str:
    now = context.now
    if not effect.is_unfinished:
        return _ending_text(effect, task, now)
    if task.state is TaskState.RUNNING:
        worker = context.worker(task.worker)
        took = "" if task.run_time is None else f" for {span(task.run_time)}"
        return f"running on {worker.name if worker else task.worker}{took}"
    due = task.due_at
    if task.state is TaskState.SCHEDULED and due:
        return "waiting for the relay" if _is_put_back(effect) else f"scheduled to run in {span(due - now)}"
    if task.state is TaskState.RETRYING:
        when = f" in {span(due - now)}" if due and due > now else ""
        return f"waiting for retry {task.retries}{when}" + (
            f", after {task.error}{_in_step(task)}" if task.error else ""
        )
    if wait := describe_wait(effect):
        return held_text(wait) if wait.held_at else f"suspended in step {wait.name!r}"
    since = task.created_at if effect.state == State.BLOCKED else due
    waited = task.state is TaskState.WAITING and since and since <= now
    return f"waiting for {span(now - since)}" if waited and since else task.state.value


def _is_put_back(effect: StoredEffect) -> bool:
    """Return whether a worker has found that the call must wait for the relay. Its due time is then the next check."""
    return bool(effect.awaits_relay and effect.ordering_key) and effect.state == State.PENDING and effect.claims > 0


def _in_step(task: StoredTask) -> str:
    return f" in step {task.error_step!r}" if task.error_step else ""


def _ending_text(effect: StoredEffect, task: StoredTask, now: datetime) -> str:
    ago = f" {span(now - task.finished_at)} ago" if task.finished_at else ""
    if task.state in {TaskState.FAILED, TaskState.RAISED}:
        ending = "failed" if task.state is TaskState.FAILED else "raised an expected exception"
        return f"{ending}{ago}{_in_step(task)}: {task.error or 'no error is stored'}"
    outcome = effect.outcome
    if outcome == DropReason.REVOKED and effect.terminated_claim:
        return f"terminated{ago}"
    if effect.is_continued:
        return "replaced by a canvas that has not reached its last task"
    if outcome in _ENDINGS or task.state is TaskState.CANCELLED:
        return _ENDINGS.get(outcome, f"dropped ({outcome.replace('_', ' ')})") + ago
    if effect.state != State.DONE:
        return f"in an unknown state: {effect.stored_state!r:.80}"
    return f"succeeded{ago}" + ("" if task.run_time is None else f", in {span(task.run_time)}")


def own_reasons(context: ExplainContext, effect: StoredEffect) -> Iterator[str]:
    """Yield the reasons for a delay that are stored with the task: its revocation, its due time or its step."""
    due = effect.not_before
    is_later = effect.is_later_than(context.now)
    if effect.is_reserved and is_later:
        yield "a worker has reserved it, and starts it when a process is free or else gives it back"
    elif effect.state == State.CLAIMED:
        yield from _running_reasons(context, effect, has_lease=is_later)
    elif effect.state == State.FAILED and not effect.undone_by:
        yield from _refusal_reasons(context, effect)
    elif not effect.is_unfinished:
        return
    elif effect.is_revoked:
        yield "it was revoked and will not run; the next worker that takes it cancels it"
    elif (wait := describe_wait(effect)) and wait.held_at:
        yield from _held_reasons(context, effect, wait)
    elif is_stopped(effect):
        yield f"it will fail unless another worker can run it: {one_line(error_text(effect, effect.last_error))}"
        yield f"to follow the new code, use `{task_command('run', effect, '--accept-changes')}`"
    elif due and is_later and not _is_put_back(effect):
        yield _step_reason(effect) or _time_reason(effect, f"{moment(due)}, in {span(due - context.now)}")
    if effect.awaits_relay and effect.ordering_key and effect.is_unfinished and not effect.is_revoked:
        yield (
            "earlier calls with its ordering key may be in PostgreSQL, so it starts only after the relay has caught "
            "up; if that takes long, restore PostgreSQL, and check that a worker relays from it"
        )


def _running_reasons(context: ExplainContext, effect: StoredEffect, *, has_lease: bool) -> Iterator[str]:
    worker = context.worker(effect.claimed_by)
    then = "cancels it" if effect.is_revoked else "runs it again"
    if not has_lease:
        yield f"its worker stopped renewing its lease; the next live worker of its queue {then}"
    elif worker is not None and not worker.alive:
        yield f"its worker was last seen {span(context.now - worker.seen_at)} ago; when its lease ends, another {then}"
    elif not effect.is_revoked:
        return
    elif effect.terminated_claim != effect.claim_id:
        yield "it was revoked, so it will not be retried; terminate it to stop this run"
    elif effect.batch_size > 1:
        yield "it runs in a batch with other calls, so this run finishes; it will not be retried"
    elif worker is not None and worker.pool not in KILLING_POOLS:
        yield (
            f"the {worker.pool} pool cannot terminate a task, so this run finishes unless it is a coroutine or checks "
            "is_cancelled; it will not be retried"
        )
    else:
        yield "it is being terminated; if its worker cannot do that, this run finishes and is not retried"


def _held_reasons(context: ExplainContext, effect: StoredEffect, wait: WaitSummary) -> Iterator[str]:
    due = wait.next_try
    when = f"at {moment(due)}, in {span(due - context.now)}" if due and due > context.now else "by the next free worker"
    yield f"its code has taken another path since it began to wait, so the run was stopped; it is tried again {when}"
    check_id = effect.open_wait.held_by if effect.open_wait else ""
    if check_id == Check.CALL_OUTSIDE_STEP.id:
        yield 'the call may repeat work, so make it in a step, as in `self.step.run("mail", mail.delay, 17)`'
    elif check_id == Check.STEP_NOT_REACHED.id:
        yield f"if the task is meant to return early, add `{check_id}:{effect.name}` to `allow`"
    yield "if a query or the time decides whether it waits, put the test in a step, or use `self.step.now()`"
    yield f"to keep the wait, keep the old path with `self.step.patched`, or roll back the release; see {_GUIDE}"
    yield f"to follow the new code, even past the wait, use `{task_command('run', effect, '--accept-changes')}`"


def _refusal_reasons(context: ExplainContext, effect: StoredEffect) -> Iterator[str]:
    review = RetryReview(context.store, effect)
    if problem := review.undone_call:
        yield problem
        return
    options = [despite_flags(review.missing)] if review.missing else []
    if review.missing:
        yield f"a retry needs --despite, because {review.problem}"
        yield f"if a retry is still safe, use `{task_command('retry', effect, *options)}`"
    if is_stopped(effect):
        yield f"its code has taken another path, so restore the old one before you retry it; see {_GUIDE}"
        yield f"to follow the new code instead, use `{task_command('retry', effect, *options, '--accept-changes')}`"


def task_command(action: str, effect: StoredEffect, *options: str) -> str:
    """Return the command that applies an action to a task."""
    tenant = "" if effect.tenant_id == DEFAULT_TENANT else f" --tenant {shlex.quote(effect.tenant_id)}"
    return " ".join(
        (f"outbox tasks {action} {shlex.quote(one_line(effect.task_id))}{tenant}", *options, "--why REASON")
    )


def _step_reason(effect: StoredEffect) -> str:
    wait = describe_wait(effect)
    if wait is None:
        return ""
    remedies: Mapping[str, str] = {
        StepKind.WAIT_FOR: f"{_other_signals(effect)}; send the signal to continue it",
        StepKind.RECEIVE: f"{_other_signals(effect)}; send such a signal to continue it",
        StepKind.CALL: "; it continues when they have finished",
    }
    if wait.kind == StepKind.RECEIVE and wait.calls:
        others = _other_signals(effect) if wait.signal_names else ""
        return f"it is {wait_text(wait)}{others}"
    return f"it is {wait_text(wait)}{remedies.get(wait.kind, '')}"


def _other_signals(effect: StoredEffect) -> str:
    names = list(dict.fromkeys(repr(signal.name) for signal in describe_signals(effect)))
    return f"; it has received {', '.join(names[:3])} instead, which may be misspelt or sent early" if names else ""


def _time_reason(effect: StoredEffect, when: str) -> str:
    remedy = "run it now to skip the wait"
    if effect.error_class == "Unknown":
        return f"a worker could not run it ({one_line(effect.last_error)}); it is offered again at {when}"
    if effect.attempts or effect.retries or effect.waiting_since:
        return f"its retry delay ends at {when}; {remedy}"
    if effect.debounce_key and not _is_at_eta(effect):
        return f"it is debounced until {when}, and a further call can postpone it; {remedy}"
    return f"its ETA is {when}; {remedy}"


def _is_at_eta(effect: StoredEffect) -> bool:
    """Return whether the due time is the caller's, whose clock may differ a little from the server's."""
    try:
        eta = datetime.fromisoformat(read_message(effect.message)["eta"])
        return effect.not_before is not None and (effect.not_before - eta).total_seconds() < 1
    except (KeyError, TypeError, ValueError):
        return False
