"""The expressions that summarize the window of a task's signals, and add signals to it; see `signal_lines.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.steps import StepKind, wait_target
from outbox_core.engine.workflows.store.steps_codec import (
    IS_RECEIVING,
    MOVES_SIGNALS,
    RECEIVED,
    UNTIL_FINISHED,
    WAITING_LINES,
    entries_of,
    signal_document,
    text_of,
    waking,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.workflows.steps import Signal

CLOSING_CLAIM = "closing_claim"
"""The field with the claim whose run has closed the inbox for its outcome. It has no effect once that claim is over."""

KEPT_OPEN = "kept_open"
"""The field with a claim whose run must not close the inbox, because a signal has joined the line meanwhile."""

MOVED = "moved"
"""The field that says that the signal of a line's holder is in the window."""

IS_ENDING = {"$and": [{"$eq": ["$state", State.CLAIMED.value]}, {"$eq": [f"${CLOSING_CLAIM}", "$claim_id"]}]}
IS_CLOSED = {"$in": [True, {"$map": {"input": entries_of("steps"), "in": "$$this.v.closes"}}]}


def summary_fields(signal_id: str) -> dict[str, Any]:
    """Return a projection that describes a task's signals and steps, and whose size does not grow with them."""
    signals, steps = entries_of("signals"), entries_of("steps")
    sizes = [{"$strLenBytes": text_of(f"$$this.v.{name}", "")} for name in ("value", "call")]
    summary: dict[str, Any] = {"count": {"$size": "$$unread"}, "bytes": {"$sum": _each("$$unread", {"$add": sizes})}}
    fields: dict[str, Any] = {
        "is_damaged": {"$not": {"$in": [{"$type": "$signals"}, ["object", "missing"]]}},
        "unread": {"$let": {"vars": {"unread": unread_entries()}, "in": summary}},
        "is_closed": IS_CLOSED,
        "is_ending": IS_ENDING,
    }
    if signal_id:
        summary["has_id"] = {"$in": [{"$literal": signal_id}, _each("$$unread", "$$this.v.signal_id")]}
        names = [_names_with_id(signals, "$$this.v", signal_id), _names_with_id(steps, "$$this.v.taken", signal_id)]
        fields["names"] = {"$concatArrays": names}
    return fields


_LACKS_SIGNAL = {"$not": ["$$this.v.taken"]}


def unread_entries() -> dict[str, Any]:
    """Return the expression for the positions and values of the signals that no step has taken."""
    signals, steps = entries_of("signals"), entries_of("steps")
    # The last entry with a key wins, so each signal that a step has taken becomes null.
    taken = _each(steps, {"k": text_of("$$this.v.signal", "none"), "v": None})
    by_position = {"$arrayToObject": {"$concatArrays": [signals, taken]}}
    has_taken = {"$filter": {"input": steps, "cond": {"$and": [{"$gte": ["$$this.v.signal", 0]}, _LACKS_SIGNAL]}}}
    entries = {"$cond": [{"$size": has_taken}, {"$objectToArray": by_position}, signals]}
    return {"$filter": {"input": entries, "cond": "$$this.v"}}


def takes_signal(signals: int, size: int) -> dict[str, Any]:
    """Return whether a task is open, and has at most so many signals and bytes. Read signals may count too."""
    has_room = [{"$lte": [{"$size": entries_of("signals")}, signals]}, {"$lte": [{"$bsonSize": "$signals"}, size]}]
    is_intact = {"$in": [{"$type": "$signals"}, ["object", "missing"]]}
    return {"$cond": [is_intact, {"$and": [*has_room, {"$not": [IS_ENDING]}, {"$not": [IS_CLOSED]}]}, False]}


def append_update(signals: Sequence[Signal], drained_line: str = "") -> list[dict[str, Any]]:
    """Return the update that adds signals to a window, and makes the task due if it waits for one of them.

    The server chooses their positions, so concurrent senders need not repeat their writes.
    """
    entries = []
    for index, signal in enumerate(signals):
        stored = {name: {"$literal": value} for name, value in signal_document(signal).items()}
        entries.append({"k": {"$toString": {"$add": ["$$first", index]}}, "v": {"at": "$$NOW", **stored}})
    first = {"$cond": [f"${MOVES_SIGNALS}", RECEIVED, {"$size": entries_of("signals")}]}
    added = {"$let": {"vars": {"first": first}, "in": {"$arrayToObject": [entries]}}}
    targets = sorted({wait_target(StepKind.WAIT_FOR, signal.name) for signal in signals})
    waits = {"$or": [{"$in": ["$waits_for", {"$literal": targets}]}, IS_RECEIVING]}
    fields = {
        "signals": {"$mergeObjects": [{"$ifNull": ["$signals", {}]}, added]},
        **waking(waits, len(signals)),
    }
    if any(signal.call for signal in signals):
        fields[UNTIL_FINISHED] = True
    if drained_line:
        others = {"$filter": {"input": f"${WAITING_LINES}", "cond": {"$ne": ["$$this", {"$literal": drained_line}]}}}
        fields[WAITING_LINES] = {"$ifNull": [others, "$$REMOVE"]}
    return [{"$set": fields}]


def _names_with_id(entries: object, signal: str, signal_id: str) -> dict[str, Any]:
    with_id = {"$filter": {"input": entries, "cond": {"$eq": [f"{signal}.signal_id", {"$literal": signal_id}]}}}
    return _each(with_id, f"{signal}.name")


def _each(entries: object, value: object) -> dict[str, Any]:
    return {"$map": {"input": entries, "in": value}}
