"""Describe an effect's state and history from its stored document, which may be malformed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text, stored_time
from outbox_core.common.redaction import redact_value
from outbox_core.effects.flow import broker_queue
from outbox_core.effects.model import DEAD_EVENT, PROJECTION, TASK
from outbox_core.effects.staged import staged_key
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.effects.steps import StepKind
from outbox_core.operations.explain.model import AttemptSummary, EffectSummary, OperatorAction, RunSummary
from outbox_core.operations.explain.steps import describe_wait
from outbox_core.tasks.display import run_period, waits_forever
from outbox_core.tasks.states import RESERVED

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime, timedelta

    from outbox_core.operations.explain.model import WaitSummary

_MAX_CHILDREN = 3
_OUTCOMES = {
    "delivered": "its bot finished",
    "promoted": "its bot was assigned to the card",
    "subscription_not_found": "dropped: its subscription was removed before it ran",
    "subscription_disabled": "dropped: its subscription was disabled before it ran",
    "subscription_no_longer_matches": "dropped: its subscription was edited and no longer matched",
    "label_spent_by_another": "dropped: another launch consumed the label",
    "card_gone": "dropped: its card was deleted before it ran",
    "enqueued": "its task was enqueued",
    "revoked": "dropped: the task was revoked",
    "expired": "dropped: the task expired before it started",
    "ignored": "dropped: the task raised Ignore",
    "raised": "the task raised an exception that it lists in throws",
    "replaced": "replaced: the last task of its replacement will take over this id",
    "relayed": "its call was merged into another task, or its event was stored",
    "cancelled": "cancelled by an operator",
    "discarded": "discarded by an operator",
    "rematched": "its event was replayed and matched again",
}
"""Descriptions of the outcomes of done effects."""

_FINISHED = {PROJECTION: "its projector finished", TASK: "the task finished"}
_OPERATORS = {
    "replay": "replayed",
    "discard": "discarded",
    "rematch": "matched again",
    "cancel": "cancelled",
    "run_now": "made due",
    "terminate": "terminated",
}
_DEFERRALS = {"RetryLater": "deferred by RetryLater", "Unknown": "had no handler for it"}
_DONE_ENDS = {"delivered": "done", "promoted": "done", "enqueued": "done", "raised": "raised"}
_RUN_ENDS = {
    "in hand": "running",
    "done": "succeeded",
    "raised": "raised an expected exception",
    "drop": "cancelled, ignored or replaced",
    "fail": "failed",
    "retry": "failed, to be retried",
    "retry_task": "asked for a retry",
    "reclaim": "its worker was lost",
    "park_hung": "not run, because its worker was lost too often",
    "park_malformed": "not run, because the stored call is damaged",
    "refuse": "not run, because the stored call is damaged",
}
_ENDS = {
    "reclaim": "lease expired; the effect was reclaimed",
    "retry": "failed; retry scheduled",
    "retry_task": "the task requested a retry",
    "suspend": "suspended",
    "fail": "failed; dead-lettered",
    "park_hung": "dead-lettered without running: expired leases used up its attempts",
    "quarantine": "held for review after a restore",
    "refuse": "refused: the effect belongs to another tenant",
    "park_malformed": "dead-lettered: the effect is malformed",
    "done": "finished",
    "raised": "raised an expected exception",
    "drop": "dropped",
}

STAGED_WAIT = "its transaction has committed, and it waits for any worker to relay it"


def describe_effect(document: Mapping[str, Any], now: datetime, waits: Iterable[str] = ()) -> EffectSummary:
    """Describe a stored effect, including its run record if the document has a `run` key.

    `now` is server time. `waits` lists external reasons why an unsettled effect is waiting.
    """
    stored = document.get("history")
    history = [entry for entry in stored if isinstance(entry, Mapping)] if isinstance(stored, list) else []
    run = document.get("run")
    has_due_time = document.get("state") in UNFINISHED and not waits_forever(document)
    return EffectSummary(
        effect_id=str(document.get("_id")),
        kind=stored_text(document, "kind"),
        sub_id=stored_text(document, "sub_id"),
        bot_id=stored_text(document, "bot_id"),
        state=stored_text(document, "state"),
        outcome=stored_text(document, "outcome") if document.get("state") == State.DONE else "",
        attempts=_count(document, "attempts"),
        claims=_count(document, "claims"),
        text=_status_text(document, now, list(waits)),
        created_at=stored_time(document, "created_at"),
        due_at=stored_time(document, "not_before") if has_due_time else None,
        tries=tuple(_attempts(document, history, now)),
        asked=tuple(_operator_action(entry) for entry in history if _is_operator_action(entry)),
        run=describe_run(run) if isinstance(run, Mapping) else None,
        traceback=stored_text(document, "traceback"),
    )


def describe_run(run: Mapping[str, Any]) -> RunSummary:
    """Describe a run record. Argument values are omitted because they include subscription variables."""
    arguments = run.get("args")
    error = run.get("error")
    return RunSummary(
        bot_id=stored_text(run, "bot_id"),
        worker=stored_text(run, "claimed_by"),
        started_at=stored_time(run, "started_at"),
        finished_at=stored_time(run, "finished_at"),
        result=redact_value(run.get("result")),
        result_dropped=run.get("result_dropped") is True,
        error=error if isinstance(error, str) else None,
        arguments=tuple(sorted(map(str, arguments))) if isinstance(arguments, Mapping) else (),
    )


def moment(value: datetime | None) -> str:
    """Format a UTC time to the second."""
    return "an unknown time" if value is None else value.strftime("%Y-%m-%d %H:%M:%SZ")


def run_end(attempt: AttemptSummary) -> str:
    """Say in Celery's words how a task's run ended."""
    return _RUN_ENDS.get(attempt.ended, attempt.text)


def task_action(action: OperatorAction) -> str:
    """Say in the words of `outbox tasks` what an operator did."""
    return action.what.replace("replayed", "retried")


def span(duration: timedelta) -> str:
    """Format a duration roughly: 0.2 s, 45 s, 12 min, 5 h or 3 d."""
    seconds = max(0.0, duration.total_seconds())
    for unit, length in (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1)):
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit}"
    return f"{round(seconds, 3):.2g} s"


def _status_text(  # noqa: PLR0911 - one return per state
    document: Mapping[str, Any], now: datetime, waits: Sequence[str]
) -> str:
    """Return one line with an effect's state and what it is waiting for."""
    error = stored_text(document, "last_error")
    due = stored_time(document, "not_before")
    worker = stored_text(document, "claimed_by")
    match document.get("state"):
        case State.DONE:
            outcome = _OUTCOMES.get(
                stored_text(document, "outcome"), f"done: {stored_text(document, 'outcome') or 'no outcome is stored'}"
            )
            if document.get("outcome") == "delivered":
                outcome = _FINISHED.get(stored_text(document, "kind"), outcome)
            return f"{outcome}, at {moment(stored_time(document, 'done_at'))}"
        case State.FAILED:
            what = "a dead event" if document.get("kind") == DEAD_EVENT else "a dead letter"
            return f"{what} since {moment(stored_time(document, 'updated_at'))}: {error or 'no error is stored'}"
        case State.CLAIMED if due is not None and due > now:
            return (
                f"claimed by {worker} at {moment(stored_time(document, 'claimed_at'))}; lease expires at {moment(due)}"
            )
        case State.CLAIMED:
            return f"the lease of worker {worker} expired at {moment(due)}; waiting to be reclaimed"
        case State.PAUSED:
            return "paused" + _because(waits or ["no pause is active, so the next sweep will resume it"])
        case State.BLOCKED:
            return _blocked_text(document, waits)
        case State.PENDING:
            if due is None:
                return "it has no due time; the next sweep will dead-letter it"
            wait = describe_wait(document)
            if wait and due > now:
                return wait_text(wait) + _because(waits)
            why = (
                f"; suspended in step {wait.name!r}"
                if wait
                else _retry_reason(error, stored_text(document, "error_class"))
            )
            if due > now:
                return f"waiting until {moment(due)}{why}" + _because(waits)
            queue = broker_queue(stored_text(document, "queue"))
            of_queue = f" of queue {queue}" if queue else ""
            return f"due since {moment(due)}{why}" + _because(waits or [f"waiting for a worker{of_queue}"])
        case unknown:
            return f"unknown state: {unknown!r:.80}"


def wait_text(wait: WaitSummary) -> str:
    """Describe what a suspended task waits for."""
    match wait.kind:
        case StepKind.SLEEP:
            return f"sleeping in step {wait.name!r} until {moment(wait.until)}"
        case StepKind.WAIT_FOR:
            timeout = f"until its timeout at {moment(wait.until)}" if wait.until else "with no timeout"
            return f"waiting for the signal {wait.name!r}, {timeout}"
        case StepKind.CALL:
            count = len(wait.children)
            more = f" and {count - _MAX_CHILDREN} more" if count > _MAX_CHILDREN else ""
            ids = f": {', '.join(wait.children[:_MAX_CHILDREN])}{more}" if count else ""
            return f"waiting for the call {wait.name!r} of {count} task{'' if count == 1 else 's'}{ids}"
        case _:
            return f"suspended in an unknown kind of step: {wait.kind!r}"


def _retry_reason(error: str, error_class: str) -> str:
    if not error:
        return ""
    reasons = {"RetryLater": "its bot requested a retry", "Unknown": "the worker had no handler for it"}
    return f"; {reasons.get(error_class, 'last error')}: {error}"


def _blocked_text(document: Mapping[str, Any], waits: Sequence[str]) -> str:
    if staged_key(document):
        return STAGED_WAIT
    key = stored_text(document, "ordering_key").partition("|")[2]
    return f"waiting for ordering key {key!r}" + _because(waits)


def _because(waits: Sequence[str]) -> str:
    return "".join(f"; {why}" for why in waits)


def _attempts(document: Mapping[str, Any], history: Sequence[Mapping[str, Any]], now: datetime) -> list[AttemptSummary]:
    """Return the claims in the effect's history, followed by the latest claim."""
    attempts = [_attempt(entry) for entry in history if not _is_operator_action(entry) and entry.get("claim_id")]
    last = stored_text(document, "claim_id")
    if last and all(attempt.claim_id != last for attempt in attempts):
        attempts += _last_attempt(document, last, now)
    return attempts


def _last_attempt(document: Mapping[str, Any], claim_id: str, now: datetime) -> list[AttemptSummary]:
    """Describe the latest claim, which has no history entry."""
    error = ""
    error_class = stored_text(document, "error_class")
    due = stored_time(document, "not_before")
    ended_at = stored_time(document, "updated_at")
    match document.get("state"):
        case State.CLAIMED if document.get(RESERVED) and due is not None and due > now:
            return []
        case State.CLAIMED:
            ended = "in hand"
            ended_at = None
            text = "holds the lease" if due is not None and due > now else "lease expired without an outcome"
        case state if stored_text(document, "waits_for"):  # The next claim would have removed it.
            ended = "suspend"
            ended_at = ended_at if state == State.PENDING else None
            text = "suspended"
        case State.DONE if document.get("outcome") in {"discarded", "rematched", "cancelled"}:
            return []
        case State.DONE:
            ended = _DONE_ENDS.get(stored_text(document, "outcome"), "drop")
            ended_at = stored_time(document, "done_at")
            text = _ENDS[ended]
        case State.FAILED:
            ended = "fail"
            text = _ENDS[ended]
            error = stored_text(document, "last_error")
        case _:
            # A release writes no history entry, so infer its cause from the due time and error.
            ended = "given back"
            text = "released without running"
            if error_class in _DEFERRALS and due != document.get("due_at"):
                text = _DEFERRALS[error_class]
                error = stored_text(document, "last_error")
    return [
        AttemptSummary(
            worker=stored_text(document, "claimed_by"),
            claim_id=claim_id,
            claimed_at=stored_time(document, "claimed_at"),
            ended_at=ended_at,
            ended=ended,
            text=text,
            error=error,
            error_class=error_class if error else "",
            run_time=None if ended == "in hand" else _run_time(document),
        )
    ]


def _attempt(entry: Mapping[str, Any]) -> AttemptSummary:
    edge = stored_text(entry, "edge")
    return AttemptSummary(
        worker=stored_text(entry, "claimed_by"),
        claim_id=stored_text(entry, "claim_id"),
        claimed_at=stored_time(entry, "claimed_at"),
        ended_at=stored_time(entry, "at"),
        ended=edge,
        text=_ENDS.get(edge, edge),
        error=stored_text(entry, "error"),
        error_class=stored_text(entry, "error_class"),
        run_time=_run_time(entry),
    )


def _run_time(stored: Mapping[str, Any]) -> timedelta | None:
    period = run_period(stored)
    return None if period is None else period[1]


def _is_operator_action(entry: Mapping[str, Any]) -> bool:
    """Return whether a history entry records an operator's replay, discard or repair."""
    return entry.get("edge") in _OPERATORS or bool(entry.get("by"))


def _operator_action(entry: Mapping[str, Any]) -> OperatorAction:
    edge = stored_text(entry, "edge")
    return OperatorAction(
        what=_OPERATORS.get(edge, "made again"),
        at=stored_time(entry, "at"),
        by=stored_text(entry, "by"),
        why=stored_text(entry, "why"),
        operation=stored_text(entry, "operation"),
    )


def _count(document: Mapping[str, Any], name: str) -> int:
    value = document.get(name)
    # The comparison is also false for NaN.
    return int(value) if isinstance(value, int | float) and abs(value) < 2**53 else 0
