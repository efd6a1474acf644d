"""Give the chord of each `step.call` the name of its step."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.operations.explain.steps import awaited_calls
from outbox_core.operations.tasks.latest_steps import is_long
from outbox_core.operations.tasks.model import waits_for_text
from outbox_core.operations.tasks.workflow.turns import turn_numbers
from outbox_core.tasks.display import name_mask

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import StepEntry
    from outbox_core.operations.tasks.workflow.graph import Item
    from outbox_core.operations.tasks.workflow.reading import Records

_MAX_ORDERED_CALLERS = 50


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
        _name_chords(caller, chords[caller.task_id])


def _name_chords(caller: StoredEffect, chords: Mapping[str, Item]) -> None:
    steps = (*caller.steps.values(), *caller.set_aside_steps)
    calls = [step for step in steps if step.kind == StepKind.CALL and not _is_empty(step)]
    mask = name_mask(caller)
    labels = [] if is_long(caller) else [mask(step.label) for step in steps]  # Finding turns is slow.
    turns = dict(zip(labels, turn_numbers(labels), strict=True))
    awaited = {call.chord_id for call in (*awaited_calls(caller).values(), *caller.still_set_aside)}
    waits_for = waits_for_text(caller) if caller.is_suspended else ""
    for number, call in enumerate(calls, 1):
        chord = chords.get(call.chord_id)
        if chord and not chord.step:
            chord.step = mask(call.label)
            chord.call_number = number
            chord.is_started_call = bool(call.started_id)
            chord.is_awaited = not call.value and (call.chord_id in awaited or not call.started_id)
            chord.waits_for = waits_for
            chord.turn = turns.get(chord.step, 0)


def _is_empty(call: StepEntry) -> bool:
    """Return whether it called a group without members, which has no chord."""
    return read_message(call.value).get("args") == [[]]
