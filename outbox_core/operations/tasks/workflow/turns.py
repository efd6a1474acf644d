"""Find the loops among a task's steps. Only the steps' names show them, because a task does not record its loops."""

from __future__ import annotations

import re
from collections import Counter
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from outbox_core.engine.workflows.paths import split_label

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_Part = TypeVar("_Part")
_Turn = TypeVar("_Turn")

_MIN_TURNS = 4
_MAX_NEW_STEPS = 2
"""The last turn may have this many consecutive steps that no earlier turn has."""

_NUMBER_OR_ID = re.compile(r"[0-9a-f]{8}[0-9a-f-]*|[0-9]+")
_WORD = re.compile(r"[^\W\d_]+")


class _Name(NamedTuple):
    """The parts of a step's name that may be the same in each turn."""

    pattern: str
    """The name without its numbers and ids."""
    first_word: str
    """For a step that is named after its item, such as `charge:alice`."""


def turn_numbers(labels: Sequence[str]) -> list[int]:
    """Return the number of each step's turn, or 0 for a step outside loops. Each loop counts from 1.

    A loop that repeats a single step has no turns, because they would be no shorter than its steps.
    """
    names = [_name(label) for label in labels]
    numbers: list[int] = []
    while loop := _first_loop(names[len(numbers) :]):
        numbers += loop
    return numbers + [0] * (len(names) - len(numbers))


def by_turn(parts: Iterable[_Part], turns: Iterable[_Turn]) -> Iterator[tuple[_Turn, list[_Part]]]:
    """Yield each turn with its consecutive steps or calls. `turns` has the turn of each of the `parts`."""
    for turn, pairs in groupby(zip(turns, parts, strict=True), key=itemgetter(0)):
        yield turn, [part for _turn, part in pairs]


def name_pattern(label: str) -> str:
    """Return what the labels of a repeated step have in common."""
    return _NUMBER_OR_ID.sub("#", split_label(label)[0])


def _name(label: str) -> _Name:
    pattern = name_pattern(label)
    word = _WORD.search(pattern)
    return _Name(pattern, word[0] if word else pattern)


def _first_loop(names: Sequence[_Name]) -> list[int]:
    """Return the turn numbers of the steps up to the end of the first loop, or none if there is no loop."""
    starts = _turn_starts([name.pattern for name in names]) or _turn_starts([name.first_word for name in names])
    if not starts:
        return []
    end = _loop_end([name.first_word for name in names], starts)
    numbers: list[int] = []
    for number, next_start in enumerate([*starts, end]):
        numbers += [number] * (next_start - len(numbers))
    return numbers


def _loop_end(words: Sequence[str], starts: Sequence[int]) -> int:
    """Return the position after the last turn, which ends with a step like those of the earlier turns."""
    known = set(words[starts[0] : starts[-1]])
    end = starts[-1] + 1
    while not known.isdisjoint(words[end : end + _MAX_NEW_STEPS + 1]):
        end += 1
    return end


def _turn_starts(keys: Sequence[str]) -> list[int]:
    """Return the positions of the first step that recurs with other steps in between."""
    repeats = Counter(key for key, _same in groupby(keys))
    opener = next((key for key, count in repeats.items() if count >= _MIN_TURNS), None)
    positions = [index for index, key in enumerate(keys) if key == opener]
    if opener is None or len(positions) < 2 * repeats[opener]:
        return positions
    # Each turn begins with several such steps, which may run in parallel.
    return [index for index in positions if index == 0 or keys[index - 1] != opener]
