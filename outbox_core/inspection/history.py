"""The story of a row: what its stored document tells a person, damaged ones included."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.domain.effect import DEAD_EVENT, PROJECTION
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.explanation import Asked, Ran, RowStory, Try

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

OUTCOMES = {
    "delivered": "its bot finished",
    "promoted": "its bot was stamped on the card",
    "subscription_not_found": "dropped: its rule was gone when it was to run",
    "subscription_disabled": "dropped: its rule was disabled when it was to run",
    "subscription_no_longer_matches": "dropped: its rule had been edited, and did not match it any more",
    "label_spent_by_another": "dropped: another launch had spent the label",
    "card_gone": "dropped: its card was gone when it was to run",
    "discarded": "discarded by an operator",
    "rematched": "its event was matched again, and has rows of its own",
}
"""What a done row came to, in words."""

_OPERATORS = {"replay": "replayed", "discard": "discarded", "rematch": "matched again"}
_ENDS = {
    "reclaim": "never came back: its lease ended, and another took the row",
    "retry": "failed, to be retried",
    "fail": "failed, and parked",
    "park_hung": "parked unrun: its budget had gone to claims that never came back",
    "refuse": "refused: the row names another tenant",
    "park_malformed": "parked: the row is malformed",
    "done": "finished",
    "drop": "dropped it",
}


def describe_effect(row: Mapping[str, Any], now: datetime, waits: Iterable[str] = ()) -> RowStory:
    """Tell a stored row, with its run where that is under `run`.

    `now` is the server's time; `waits` are reasons, known from elsewhere, for which a row that is not settled waits.
    """
    history = [entry for entry in _list(row.get("history")) if isinstance(entry, Mapping)]
    run = row.get("run")
    return RowStory(
        effect_id=str(row.get("_id")),
        kind=_text(row, "kind"),
        sub_id=_text(row, "sub_id"),
        bot_id=_text(row, "bot_id"),
        state=_text(row, "state"),
        outcome=_text(row, "outcome") if row.get("state") == State.DONE else "",
        attempts=_count(row, "attempts"),
        claims=_count(row, "claims"),
        text=_said(row, now, list(waits)),
        created_at=_time(row, "created_at"),
        due_at=_time(row, "not_before") if row.get("state") in {*_LIVE, State.PAUSED} else None,
        tries=tuple(_tries(row, history, now)),
        asked=tuple(_asked(entry) for entry in history if _is_asked(entry)),
        run=ran(run) if isinstance(run, Mapping) else None,
        traceback=_text(row, "traceback"),
    )


def ran(run: Mapping[str, Any]) -> Ran:
    """Tell a run record; of the arguments the names alone, since a rule's are among them."""
    arguments = run.get("args")
    error = run.get("error")
    return Ran(
        bot_id=_text(run, "bot_id"),
        worker=_text(run, "claimed_by"),
        started_at=_time(run, "started_at"),
        finished_at=_time(run, "finished_at"),
        result=run.get("result"),
        result_dropped=run.get("result_dropped") is True,
        error=error if isinstance(error, str) else None,
        arguments=tuple(sorted(map(str, arguments))) if isinstance(arguments, Mapping) else (),
    )


def moment(value: datetime | None) -> str:
    """Return a time as a person reads it, in UTC, to the second."""
    return "an unknown time" if value is None else value.strftime("%Y-%m-%d %H:%M:%SZ")


_LIVE = (State.PENDING, State.CLAIMED)


def _said(  # noqa: PLR0911 - a line a state
    row: Mapping[str, Any], now: datetime, waits: Sequence[str]
) -> str:
    """Return one line on where a row stands, and what it waits for."""
    error, failed_with = _text(row, "last_error"), _text(row, "error_class")
    due, worker = _time(row, "not_before"), _text(row, "claimed_by")
    match row.get("state"):
        case State.DONE:
            told = OUTCOMES.get(_text(row, "outcome"), f"done: {_text(row, 'outcome') or 'no outcome is stored'}")
            if row.get("kind") == PROJECTION and row.get("outcome") == "delivered":
                told = "its projector finished"
            return f"{told}, at {moment(_time(row, 'done_at'))}"
        case State.FAILED:
            what = "a dead event" if row.get("kind") == DEAD_EVENT else "a dead letter"
            return f"{what} since {moment(_time(row, 'updated_at'))}: {error or 'no error is stored'}"
        case State.CLAIMED if due is not None and due > now:
            return f"in hand of {worker} since {moment(_time(row, 'claimed_at'))}, its lease ends at {moment(due)}"
        case State.CLAIMED:
            return f"its worker {worker} never came back: its lease ended at {moment(due)}, the next claim takes it"
        case State.PAUSED:
            return "paused" + _because(waits or ["nothing pauses it any more: the next sweep lets it go on"])
        case State.PENDING:
            if due is None:
                return "it has no time at which it is due; the next sweep parks it"
            why = _why_again(error, failed_with)
            if due > now:
                return f"waits until {moment(due)}{why}" + _because(waits)
            return f"due since {moment(due)}{why}" + _because(waits or ["it waits for a worker"])
        case unknown:
            return f"in no state of this version: {unknown!r:.80}"


def _why_again(error: str, failed_with: str) -> str:
    if not error:
        return ""
    asked = {"RetryLater": "its bot asked to be retried", "Unknown": "no worker knew how to run it"}
    return f"; {asked.get(failed_with, 'it failed before')}: {error}"


def _because(waits: Sequence[str]) -> str:
    return "".join(f"; {why}" for why in waits)


def _tries(row: Mapping[str, Any], history: Sequence[Mapping[str, Any]], now: datetime) -> list[Try]:
    """Return each claim that the row tells of: those in its history, and the last one."""
    tries = [_try(entry) for entry in history if not _is_asked(entry) and entry.get("claim_id")]
    last = _text(row, "claim_id")
    if not last or any(one.claim_id == last for one in tries):
        return tries
    tries.extend(_last_try(row, last, now))
    return tries


def _last_try(row: Mapping[str, Any], claim_id: str, now: datetime) -> list[Try]:
    """Return the claim that no edge of the history has ended."""
    error, failed_with = _text(row, "last_error"), _text(row, "error_class")
    due, ended_at = _time(row, "not_before"), _time(row, "updated_at")
    match row.get("state"):
        case State.CLAIMED:
            ended, ended_at, error = "in hand", None, ""
            text = "has it in hand" if due is not None and due > now else "never came back: its lease is over"
        case State.DONE if row.get("outcome") in {"discarded", "rematched"}:
            return []
        case State.DONE:
            ended = "done" if row.get("outcome") in {"delivered", "promoted"} else "drop"
            ended_at, text, error = _time(row, "done_at"), _ENDS[ended], ""
        case State.FAILED:
            ended, text = "fail", _ENDS["fail"]
        case _:
            # No edge that gives a row back leaves a trace of its own, but a later due time and an error.
            told = {"RetryLater": "was asked to retry it later", "Unknown": "did not know how to run it"}
            put_off = failed_with in told and due != row.get("due_at")
            ended, text = "given back", told[failed_with] if put_off else "gave it back unrun"
            error = error if put_off else ""
    return [
        Try(
            worker=_text(row, "claimed_by"),
            claim_id=claim_id,
            claimed_at=_time(row, "claimed_at"),
            ended_at=ended_at,
            ended=ended,
            text=text,
            error=error,
            error_class=failed_with if error else "",
        )
    ]


def _try(entry: Mapping[str, Any]) -> Try:
    edge = _text(entry, "edge")
    return Try(
        worker=_text(entry, "claimed_by"),
        claim_id=_text(entry, "claim_id"),
        claimed_at=_time(entry, "claimed_at"),
        ended_at=_time(entry, "at"),
        ended=edge,
        text=_ENDS.get(edge, edge),
        error=_text(entry, "error"),
        error_class=_text(entry, "error_class"),
    )


def _is_asked(entry: Mapping[str, Any]) -> bool:
    """Say whether an operator did it: a replay, a discard, or a repair that made the row again."""
    return entry.get("edge") in _OPERATORS or bool(entry.get("by"))


def _asked(entry: Mapping[str, Any]) -> Asked:
    edge = _text(entry, "edge")
    return Asked(
        what=_OPERATORS.get(edge, "made again"),
        at=_time(entry, "at"),
        by=_text(entry, "by"),
        why=_text(entry, "why"),
        operation=_text(entry, "operation"),
    )


def _list(value: object) -> list[Any]:
    return value if isinstance(value, list) else []


def _text(document: Mapping[str, Any], name: str) -> str:
    value = document.get(name)
    return value if isinstance(value, str) else ""


def _count(document: Mapping[str, Any], name: str) -> int:
    value = document.get(name)
    return int(value) if isinstance(value, int | float) and value == value and abs(value) < 2**53 else 0  # noqa: PLR0124 - not a number is not itself


def _time(document: Mapping[str, Any], name: str) -> datetime | None:
    value = document.get(name)
    return value if isinstance(value, datetime) else None
