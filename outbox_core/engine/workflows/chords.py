"""Chords: the members that a body waits for, and the part that each reports when it ends.

A write to a chord travels with a call of the `CHECK` task, so it is stored wherever and whenever that call is: with the
members' calls, in a caller's transaction, or with a member's fenced outcome. The check follows that commit. No
counter is shared, so members never conflict with each other. The worker that stores a success makes the check itself,
and the stored call runs only if that worker fails to.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import StrEnum
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from outbox_core.engine.model.causes import current_cause
from outbox_core.engine.model.effect import Effect, NewTask
from outbox_core.engine.model.stored_queues import unlimited_queue
from outbox_core.engine.workflows.steps import plain_message

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.common.system import Entropy
    from outbox_core.engine.workflows.places import Place

CHECK = "outbox.chord_check"
END = "outbox.chord_end"

_CHECK_DELAY = timedelta(seconds=5)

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


class ChordState(StrEnum):
    """What a check finds. A chord that ended as FAILED can still succeed, if its failed members are replayed."""

    WAITING = "waiting"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    ENDED = "ended"


class ChordCheck(NamedTuple):
    """The state of a chord in its current round."""

    chord_id: str
    state: ChordState
    round: str


@dataclass(frozen=True, slots=True)
class Chord:
    """A stored chord. `shape` includes the added members, and `parts` has those that have ended, by task id."""

    body: str
    shape: Shape
    parts: Mapping[str, Part]
    head: ChordHead


@dataclass(frozen=True, slots=True)
class ChordHead:
    """A stored chord without its members. `round` changes when it is reopened, and it has ever `failed` or not.

    `later` includes the ids of the tasks in its body.
    """

    round: str
    succeeded: bool
    failed: bool
    outer: tuple[ChordMember, ...]
    later: tuple[str, ...]
    has_predecessor: bool


def task_ids(shape: Shape) -> Iterator[str]:
    """Yield the members of a shape in order."""
    for item in shape:
        if isinstance(item, str):
            yield item
        else:
            yield from task_ids(item)


def end_task_id(chord_id: str, state: ChordState, round_id: str = "") -> str:
    """Return the id of a chord's `END` task. In each round, it allows one for success, and one for failure."""
    return f"{sha256((chord_id + round_id).encode()).hexdigest()[:32]}:{state}"


def check_call(
    entropy: Entropy, tenant_id: str, queue: str, write: ChordWrite, headers: Mapping[str, object] | None = None
) -> NewTask:
    """Return the call that carries a write to its chord, for the workers of a stored queue.

    With a member's `headers`, the body is called in the context that signal receivers build from them.
    """
    return NewTask(
        tenant_id=tenant_id,
        task_id=entropy.token(),
        bot_id=CHECK,
        message=plain_message(write.chord_id, headers=headers),
        queue=unlimited_queue(queue),
        chord_write=write,
        trace=dict(current_cause.get()),
    )


def ending_call(check: NewTask | Effect, message: str, found: ChordCheck) -> NewTask:
    """Return the call that ends a chord, with the queue and headers of its check."""
    return NewTask(
        tenant_id=check.tenant_id,
        task_id=end_task_id(found.chord_id, found.state, found.round),
        bot_id=END,
        message=plain_message(found.chord_id, found.state is ChordState.SUCCEEDED, headers=json.loads(message)),
        queue=unlimited_queue(check.queue),
        trace=check.trace,
    )


def with_deferred_checks(calls: Sequence[NewTask]) -> tuple[list[NewTask], dict[tuple[str, str], NewTask]]:
    """Delay the checks that follow a success. Returns all calls, and those checks by tenant and chord."""
    checks = {}
    for call in without_needless_checks(calls):
        if isinstance(call.chord_write, Part) and call.chord_write.succeeded:
            checks[call.tenant_id, call.chord_write.chord_id] = call
    ids = {call.task_id for call in checks.values()}
    return [replace(call, due=_CHECK_DELAY) if call.task_id in ids else call for call in calls], checks


def without_needless_checks(tasks: Sequence[NewTask]) -> list[NewTask]:
    """Keep one check of each chord that these calls may complete, and every other call."""
    others = []
    checks = {}
    for task in tasks:
        write = task.chord_write
        if write is None:
            others.append(task)
        elif _may_complete(write):
            checks[task.tenant_id, write.chord_id] = task
    return [*others, *checks.values()]


def _may_complete(write: ChordWrite) -> bool:
    if isinstance(write, ChordStarted):
        return not any(task_ids(write.shape))
    return isinstance(write, Part) or (isinstance(write, ChordReopened) and not write.task_ids)


def failed_parts(
    entropy: Entropy, tenant_id: str, queue: str, members: Iterable[ChordMember], reason: str
) -> list[NewTask]:
    """Return the calls that report members as failed, because a task that they depend on ended without reporting."""
    parts = [Part(member.chord_id, member.task_id, succeeded=False, reason=reason) for member in members]
    return [check_call(entropy, tenant_id, queue, part) for part in parts]


def stored_members(value: object) -> tuple[ChordMember, ...]:
    """Read the `members` field of an effect, skipping damaged entries."""
    entries = value if isinstance(value, list) else []
    pairs = [entry for entry in entries if isinstance(entry, list) and list(map(type, entry)) == [str, str]]
    return tuple(ChordMember(*pair) for pair in pairs)
