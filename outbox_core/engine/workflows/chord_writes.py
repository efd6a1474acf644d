"""The changes to a chord that a call can carry. Each is stored together with its call; see `chords.py`."""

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
    """The creation of a chord."""

    chord_id: str
    body: str
    """The encoded signature of the body."""
    shape: Shape
    place: Place | None = None
    outer: tuple[ChordMember, ...] = ()
    """The tasks in the body that are members of other chords, which enclose this one."""


@dataclass(frozen=True, slots=True)
class MemberAdded:
    """The addition of a member to a chord, which another member has requested with `add_to_chord`."""

    chord_id: str
    task_id: str


@dataclass(frozen=True, slots=True)
class Part:
    """The record of how one member of a chord has ended."""

    chord_id: str
    task_id: str
    succeeded: bool
    value: str = ""
    """The member's encoded result or exception."""
    reason: str = ""
    """Why the member failed, if there is no `value`."""
    root_id: str = ""
    late_value: str = ""
    """The encoded result of a member that counts as failed, because it was revoked while it ran."""
    is_for_caller: bool = field(default=False, compare=False)
    """Whether the chord is that of a `step.call`, so that its end calls no further task. It is not stored."""
    caller_id: str = field(default="", compare=False)
    """The task whose `step.call` has only this member, if `value` can be the step's value. It is not stored."""


@dataclass(frozen=True, slots=True)
class ChordEnded:
    """The record that a chord's body or error links were called."""

    chord_id: str
    succeeded: bool
    keep: timedelta
    """How long the chord's documents are kept afterwards."""
    round: str = ""
    """The round that has ended; see `ChordHead.round`."""
    body: str = ""
    """A replacement for the stored body, or "" to keep it."""
    has_tags: bool = False
    """Whether the body holds tags. Workers then remove it once none of the chord's tasks is kept."""


@dataclass(frozen=True, slots=True)
class ChordReopened:
    """The start of a new round, in which a chord waits for the members in `task_ids` again and then ends again.

    It cancels the expiry of the chord's documents.
    """

    chord_id: str
    round: str
    task_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ChordKept:
    """A request to keep a chord's documents for at least `keep` from now, because its results are still needed."""

    chord_id: str
    keep: timedelta


ChordWrite: TypeAlias = ChordStarted | MemberAdded | Part | ChordEnded | ChordReopened | ChordKept
