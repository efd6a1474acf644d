"""The changes to a chord that a call can carry. They are stored together with that call."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.engine.workflows.places import Place


Shape: TypeAlias = "Sequence[str | Shape]"
"""The members' task ids in the order of their results. A member that ends in a group is a nested list."""


class ChordMember(NamedTuple):
    """A task whose result a chord waits for."""

    chord_id: str
    task_id: str


@dataclass(frozen=True, slots=True)
class ChordStarted:
    """A new chord. `body` is its encoded signature, and `outer` are the other chords' members in that."""

    chord_id: str
    body: str
    shape: Shape
    place: Place | None = None
    outer: tuple[ChordMember, ...] = ()


@dataclass(frozen=True, slots=True)
class MemberAdded:
    """A task that a member added with `add_to_chord`."""

    chord_id: str
    task_id: str


@dataclass(frozen=True, slots=True)
class Part:
    """How a member ended. `value` is its encoded result or exception. Without one, `reason` says why it failed."""

    chord_id: str
    task_id: str
    succeeded: bool
    value: str = ""
    reason: str = ""
    root_id: str = ""
    caller_id: str = field(default="", compare=False)
    """The task whose `step.call` has only this member, if `value` can be that step's value. It is not stored."""


@dataclass(frozen=True, slots=True)
class ChordEnded:
    """The body or the error links were called. The chord's documents are then kept for `keep`."""

    chord_id: str
    succeeded: bool
    keep: timedelta
    round: str = ""
    body: str = ""
    """Replaces the stored body, unless it is empty."""


@dataclass(frozen=True, slots=True)
class ChordReopened:
    """The chord waits for these members again, and then ends once more. Its documents no longer expire."""

    chord_id: str
    round: str
    task_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ChordKept:
    """The chord's results are still needed, for at least `keep`."""

    chord_id: str
    keep: timedelta


ChordWrite: TypeAlias = ChordStarted | MemberAdded | Part | ChordEnded | ChordReopened | ChordKept
