"""Give the chord of each `step.call` the name of its step."""

from __future__ import annotations

from collections import Counter, defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.workflows.paths import step_label
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.operations.tasks.latest_steps import is_long
from outbox_core.operations.tasks.workflow.turns import turn_numbers
from outbox_core.tasks.display import one_line

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import StepEntry
    from outbox_core.operations.tasks.workflow.graph import Item
    from outbox_core.operations.tasks.workflow.reading import Records

_MAX_ORDERED_CALLERS = 50
_CLOCK_ERROR = timedelta(seconds=1)
"""A step's times are a worker's estimates of the server's time."""


def name_repeated_calls(items: Collection[Item], records: Records) -> None:
    """Name the chords of the tasks that have started the most, so that they can be put in the order of their steps."""
    counts = Counter(item.parent for item in items if item.kind == "chord" and item.parent)
    callers = {caller for caller, count in counts.most_common(_MAX_ORDERED_CALLERS) if count > 1}
    name_calls([item for item in items if item.parent in callers], records)


def name_calls(items: Iterable[Item], records: Records) -> None:
    """Set the `step` of those chords among the items that a stored step has started."""
    chords: defaultdict[str, dict[str, Item]] = defaultdict(dict)
    for item in items:
        if item.kind == "chord" and item.parent in records.tasks:
            chords[item.parent][item.id] = item
    for caller in records.read_steps(list(chords)):
        _name_chords(caller, chords[caller.task_id], records)


def _name_chords(caller: StoredEffect, chords: Mapping[str, Item], records: Records) -> None:
    steps = (*caller.steps.values(), *caller.set_aside_steps)
    calls = [step for step in steps if step.kind == StepKind.CALL and not _is_empty(step)]
    chord_ids = {call.chord_id for call in calls}
    starts = records.read_starts([one for one in chords if one not in chord_ids]) if "" in chord_ids else {}
    labels = [] if is_long(caller) else [label_of(step) for step in steps]  # Finding turns is slow.
    turns = dict(zip(labels, turn_numbers(labels), strict=True))
    for number, call in enumerate(calls, 1):
        chord_id = call.chord_id or _started_by(call, calls, starts)
        starts.pop(chord_id, None)
        chord = chords.get(chord_id)
        if chord and not chord.step:
            chord.step = label_of(call)
            chord.call_number = number
            chord.has_answered = bool(call.value)
            chord.turn = turns.get(chord.step, 0)


def label_of(step: StepEntry) -> str:
    """Return a step's name as operators see it."""
    return one_line(step_label(step.name, step.number))


def _is_empty(call: StepEntry) -> bool:
    """Return whether it called a group without members, which has no chord."""
    return read_message(call.value).get("args") == [[]]


def _started_by(call: StepEntry, calls: Sequence[StepEntry], starts: Mapping[str, datetime]) -> str:
    """Return the chord that started with a call, or "" if that is uncertain.

    Release 0.5.0 removes the chord's id from a call that has succeeded, so only the times relate the two.
    """
    began = call.began
    ended = call.at
    if began is None or ended is None:
        return ""
    during = [chord_id for chord_id, start in starts.items() if began - _CLOCK_ERROR <= start <= ended]
    if not during or any(other is not call and _overlaps(other, began, ended) for other in calls):
        return ""
    return min(during, key=lambda chord_id: abs(starts[chord_id] - began))


def _overlaps(call: StepEntry, began: datetime, ended: datetime) -> bool:
    """Return whether a call ran beside another. Comparing their middles allows for errors of the times."""
    if call.began is None or call.at is None:
        return False
    middle = began + (ended - began) / 2
    own_middle = call.began + (call.at - call.began) / 2
    return began < own_middle < ended or call.began < middle < call.at
