"""Chords: the members that a body waits for, and the part that each reports when it ends.

A write to a chord travels with a call of the `CHECK` task, so it is stored wherever and whenever that call is: with the
members' calls, in a caller's transaction, or with a member's fenced outcome. The check follows that commit. No
counter is shared, so members never conflict with each other. The worker that stores a success makes the check itself,
and the stored call runs only if that worker fails to.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import timedelta
from enum import StrEnum
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.causes import current_cause
from outbox_core.engine.model.effect import Effect, NewTask
from outbox_core.engine.model.stored_queues import unlimited_queue
from outbox_core.engine.workflows.chord_writes import (
    ChordMember,
    ChordReopened,
    ChordStarted,
    ChordWrite,
    Part,
    Shape,
)
from outbox_core.engine.workflows.steps import plain_message

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from outbox_core.common.system import Entropy

CHECK = "outbox.chord_check"
END = "outbox.chord_end"

_CHECK_DELAY = timedelta(seconds=5)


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
