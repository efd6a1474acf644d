"""The model of chords, and the calls that record their progress and end them.

A chord's body waits for its members. When a member ends, it stores a part, the record of its result or failure. A check
then finds out whether all members have ended. If so, it stores a call of the built-in task `END`, which calls the body
or the error links. Members share no counter, so their writes never conflict.

Every write to a chord is carried by a call of the built-in task `CHECK`, and is stored whenever that call is: with the
members' calls, in a caller's transaction, or with a member's fenced outcome. The check always follows that commit.

For example, worker A stores the success of the last member together with a delayed `CHECK` call. A then makes the check
itself, and marks the call as done. If A dies first, the call becomes due and worker B makes the check.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from enum import StrEnum
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.causes import current_cause
from outbox_core.engine.model.deadlines import DEADLINE_PASSED
from outbox_core.engine.model.effect import Effect, NewTask
from outbox_core.engine.model.outcomes import CANCELLED, DropReason
from outbox_core.engine.model.stored_queues import StoredQueue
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
RESUME = "outbox.resume"
"""The body of the chord of a `step.call`. No task has this name: the chord's end gives the result to the caller."""

_CHECK_DELAY = timedelta(seconds=5)
"""How long a stored check waits after a member's success, so that the member's worker can make the check first."""


class ChordState(StrEnum):
    """The result of checking a chord.

    SUCCEEDED and FAILED mean that all members have ended and the chord must be ended, and ENDED that this was done. A
    chord that has failed can still succeed, if its failed members are retried.
    """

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
    """A stored chord with its members."""

    body: str
    """The encoded signature of the body."""
    shape: Shape
    """The ids of the members, including those from `add_to_chord`."""
    parts: Mapping[str, Part]
    """The parts of the members that have ended, by task id."""
    head: ChordHead
    ended_at: datetime | None = None
    """When the last of the members in `parts` ended. 0.9.0 does not store it."""


@dataclass(frozen=True, slots=True)
class ChordHead:
    """A stored chord without its members."""

    round: str
    """The id of the current wait for the members. It is "" at first, and changes when the chord is reopened."""
    succeeded: bool
    failed: bool
    """Whether the chord has ended with a failure in any round."""
    outer: tuple[ChordMember, ...]
    """The tasks in the body that are members of other chords."""
    later: tuple[str, ...]
    """Ids that are related to the chord, including those of the tasks in its body."""
    has_predecessor: bool
    """Whether the chord follows another task or chord."""


def task_ids(shape: Shape) -> Iterator[str]:
    """Yield the members of a shape in order."""
    for item in shape:
        if isinstance(item, str):
            yield item
        else:
            yield from task_ids(item)


def end_task_id(chord_id: str, state: ChordState, round_id: str = "") -> str:
    """Return the id of a chord's `END` task.

    The id is deterministic, so repeated checks store at most one end for success and one for failure in each round.
    """
    return f"{sha256((chord_id + round_id).encode()).hexdigest()[:32]}:{state}"


def check_call(
    entropy: Entropy, tenant_id: str, queue: StoredQueue, write: ChordWrite, headers: Mapping[str, object] | None = None
) -> NewTask:
    """Return a call of `CHECK` that carries a write to its chord, for the workers of a stored queue.

    `headers` are a member's headers. The body is then called in the context that the receivers of Celery's signals
    build from them.
    """
    return NewTask(
        tenant_id=tenant_id,
        task_id=entropy.token(),
        bot_id=CHECK,
        message=plain_message(write.chord_id, headers=headers),
        queue=str(queue.shared),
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
        queue=str(StoredQueue.parse(str(check.queue)).shared),
        trace=check.trace,
    )


def with_deferred_checks(calls: Sequence[NewTask]) -> tuple[list[NewTask], dict[tuple[str, str], NewTask]]:
    """Delay the checks that follow a member's success, because the worker makes them itself after the commit.

    Returns all calls, and the delayed checks by tenant id and chord id.
    """
    checks = {}
    for call in without_needless_checks(calls):
        if isinstance(call.chord_write, Part) and call.chord_write.succeeded:
            checks[call.tenant_id, call.chord_write.chord_id] = call
    ids = {call.task_id for call in checks.values()}
    return [replace(call, due=_CHECK_DELAY) if call.task_id in ids else call for call in calls], checks


def without_needless_checks(tasks: Sequence[NewTask]) -> list[NewTask]:
    """Return the calls with only one check for each chord that they may complete, and none for other chords.

    Calls that carry no write to a chord are all kept.
    """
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
    """Return whether a chord may have no member left to wait for after this write."""
    if isinstance(write, ChordStarted):
        return not any(task_ids(write.shape))
    return isinstance(write, Part) or (isinstance(write, ChordReopened) and not write.task_ids)


def failed_parts(
    entropy: Entropy, tenant_id: str, queue: StoredQueue, members: Iterable[ChordMember], reason: str
) -> list[NewTask]:
    """Return the calls that report members as failed, for when a task that they depend on has ended without a part."""
    parts = [Part(member.chord_id, member.task_id, succeeded=False, reason=reason) for member in members]
    return [check_call(entropy, tenant_id, queue, part) for part in parts]


def past_deadline(calls: Sequence[NewTask]) -> list[NewTask]:
    """Return the calls that follow an overdue task, with an error that says so in their reports of its cancellation."""
    # This is how Celery encodes an exception. Workers of release 0.9.0 would take a new `reason` for another error.
    error = {"exc_module": "celery.exceptions", "exc_type": "TaskRevokedError", "exc_message": [DEADLINE_PASSED]}
    return [
        replace(call, chord_write=replace(call.chord_write, value=plain_message(error)))
        if isinstance(call.chord_write, Part) and call.chord_write.reason in {CANCELLED, DropReason.REVOKED}
        else call
        for call in calls
    ]


def stored_members(value: object) -> tuple[ChordMember, ...]:
    """Read the `members` field of an effect, skipping damaged entries."""
    entries = value if isinstance(value, list) else []
    pairs = [entry for entry in entries if isinstance(entry, list) and list(map(type, entry)) == [str, str]]
    return tuple(ChordMember(*pair) for pair in pairs)
