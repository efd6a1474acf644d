"""Define the states of an effect, and the transitions between them, which are called edges.

An ordinary call follows MATERIALIZE to pending, CLAIM to claimed, and DONE to done. If its worker dies, the lease
expires, and RECLAIM makes it pending again.

`engine/store/transitions_codec.py` derives the filter and update of every write from an edge. The diagram in
schema/README.md is rendered from `EDGES`.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

CRASHED = "WorkerLostError"
"""The error class of an effect that is retried because the process that ran it has ended."""

KILLED = (CRASHED, "TimeLimitExceeded")
"""The error classes of a run whose process ended before it could report anything."""


class State(StrEnum):
    """The state of an effect."""

    PENDING = "pending"
    """It can be claimed from `not_before` on."""
    CLAIMED = "claimed"
    """A worker has leased it until `not_before`."""
    PAUSED = "paused"
    """It waits until a pause is lifted. Searches for work do not read it."""
    BLOCKED = "blocked"
    """It waits for its ordering key, or is staged. Searches for work do not read it."""
    DONE = "done"
    """It has ended, and its `outcome` says how."""
    FAILED = "failed"
    """It is a dead letter, which waits for an operator to retry or discard it."""


LIVE = (State.PENDING, State.CLAIMED)
UNFINISHED = (*LIVE, State.PAUSED, State.BLOCKED)


class Guard(StrEnum):
    """An edge's precondition, in addition to the source state."""

    NONE = "-"
    DUE = "due"
    LEASE_OVER = "lease over"
    MALFORMED = "malformed"
    RESTORED = "restored backup"


class Fence(StrEnum):
    """What an edge does with the `claim_id`, which keeps a worker from writing after it has lost its claim."""

    NONE = "-"
    MINT = "mints"
    """The edge writes a new `claim_id`."""
    HOLD = "holds"
    """The edge applies only while the effect has the writer's `claim_id`."""


class Attempts(StrEnum):
    """How an edge changes the attempt count."""

    KEEP = "kept"
    SPEND = "+1"
    RESET = "0"


class NotBefore(StrEnum):
    """How an edge changes the due time."""

    KEEP = "kept"
    NOW = "now"
    AT_LEAST_NOW = "now, unless later"
    LEASE = "now + lease"
    DELAY = "now + delay"
    DUE_AT = "due_at"
    WAIT = "the end of the wait"


class Flag(StrEnum):
    """How an edge changes runs_alone, consume_marked, done_at or waiting_since."""

    KEEP = "kept"
    SET = "set"
    CLEAR = "cleared"


@dataclass(frozen=True, slots=True, kw_only=True)
class Edge:
    """A state transition, with its conditions and the fields that it changes.

    An edge to done frees the effect's ordering key, as does an edge to failed unless `OrderingKey.blocks` is set. A
    replay of an effect that has freed its key makes it blocked instead of pending.

    A reclaim removes the `claim_id`. It uses no attempt if the claim's worker had been asked to stop, if the effect
    shared a batch or, up to MAX_EFFECT_ATTEMPTS times, if that worker ends the runs whose leases it cannot renew.
    `_reclaim` in `store/transitions_codec.py` makes these exceptions.
    """

    name: str
    sources: tuple[State, ...]
    """The states from which it starts. An edge without any creates the effect."""
    guard: Guard = Guard.NONE
    target: State
    fence: Fence = Fence.HOLD
    attempts: Attempts = Attempts.KEEP
    not_before: NotBefore = NotBefore.KEEP
    due_at: Flag = Flag.KEEP
    """Setting it saves the old `not_before`, so that a release or a reclaim can restore the due time."""
    runs_alone: Flag = Flag.KEEP
    consumed: Flag = Flag.KEEP
    done_at: Flag = Flag.KEEP
    waiting: Flag = Flag.KEEP
    """Setting it writes `waiting_since`, unless the effect has one already."""
    remembered: bool = False
    """Whether the action, actor and result are recorded in the effect's history."""
    promise: str
    """The id of its guarantee in tests/GUARANTEES.md."""


_PENDING = (State.PENDING,)
_CLAIMED = (State.CLAIMED,)
_FAILED = (State.FAILED,)
_PAUSED = (State.PAUSED,)
_BLOCKED = (State.BLOCKED,)

# fmt: off
MATERIALIZE = Edge(name="materialize", sources=(), target=State.PENDING, fence=Fence.NONE, attempts=Attempts.RESET, not_before=NotBefore.NOW, promise="E12")  # noqa: E501
BORN_CLAIMED = Edge(name="born_claimed", sources=(), target=State.CLAIMED, fence=Fence.MINT, attempts=Attempts.RESET, not_before=NotBefore.LEASE, promise="E12")  # noqa: E501
BORN_PAUSED = Edge(name="born_paused", sources=(), target=State.PAUSED, fence=Fence.NONE, attempts=Attempts.RESET, not_before=NotBefore.NOW, promise="O09")  # noqa: E501
BORN_DEAD = Edge(name="born_dead", sources=(), target=State.FAILED, fence=Fence.NONE, attempts=Attempts.RESET, not_before=NotBefore.NOW, promise="E08")  # noqa: E501
CLAIM = Edge(name="claim", sources=_PENDING, guard=Guard.DUE, target=State.CLAIMED, fence=Fence.MINT, not_before=NotBefore.LEASE, due_at=Flag.SET, promise="E25")  # noqa: E501
JOIN_CLAIM = Edge(name="join_claim", sources=UNFINISHED, target=State.CLAIMED, fence=Fence.MINT, not_before=NotBefore.LEASE, due_at=Flag.SET, promise="F03")  # noqa: E501
RECLAIM = Edge(name="reclaim", sources=_CLAIMED, guard=Guard.LEASE_OVER, target=State.PENDING, fence=Fence.NONE, attempts=Attempts.SPEND, not_before=NotBefore.DUE_AT, runs_alone=Flag.SET, remembered=True, promise="E28")  # noqa: E501
RENEW = Edge(name="renew", sources=_CLAIMED, target=State.CLAIMED, not_before=NotBefore.LEASE, promise="E32")
MARK_CONSUMED = Edge(name="mark_consumed", sources=_CLAIMED, target=State.CLAIMED, consumed=Flag.SET, promise="E36")
DEAD_LETTER_HUNG = Edge(name="park_hung", sources=_CLAIMED, target=State.FAILED, remembered=True, promise="E29")
DONE = Edge(name="done", sources=_CLAIMED, target=State.DONE, done_at=Flag.SET, promise="E35")
CHECKED = Edge(name="checked", sources=_PENDING, target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, promise="T10")
DROP = Edge(name="drop", sources=_CLAIMED, target=State.DONE, done_at=Flag.SET, promise="E34")
REFUSE = Edge(name="refuse", sources=_CLAIMED, target=State.FAILED, remembered=True, promise="E24")
RETRY = Edge(name="retry", sources=_CLAIMED, target=State.PENDING, attempts=Attempts.SPEND, not_before=NotBefore.DELAY, runs_alone=Flag.CLEAR, remembered=True, promise="E33")  # noqa: E501
RETRY_LATER = Edge(name="retry_later", sources=_CLAIMED, target=State.PENDING, not_before=NotBefore.DELAY, runs_alone=Flag.CLEAR, waiting=Flag.SET, promise="E33")  # noqa: E501
RETRY_TASK = Edge(name="retry_task", sources=_CLAIMED, target=State.PENDING, not_before=NotBefore.DELAY, runs_alone=Flag.CLEAR, waiting=Flag.CLEAR, remembered=True, promise="T04")  # noqa: E501
SUSPEND = Edge(name="suspend", sources=_CLAIMED, target=State.PENDING, not_before=NotBefore.WAIT, runs_alone=Flag.CLEAR, waiting=Flag.CLEAR, remembered=True, promise="T13")  # noqa: E501
PASS_OVER = Edge(name="pass_over", sources=_CLAIMED, target=State.PENDING, not_before=NotBefore.DELAY, promise="E23")
RELEASE = Edge(name="release", sources=_CLAIMED, target=State.PENDING, not_before=NotBefore.DUE_AT, promise="E41")
FAIL = Edge(name="fail", sources=_CLAIMED, target=State.FAILED, attempts=Attempts.SPEND, remembered=True, promise="E33")
DEAD_LETTER_MALFORMED = Edge(name="park_malformed", sources=_PENDING + _CLAIMED, guard=Guard.MALFORMED, target=State.FAILED, fence=Fence.NONE, remembered=True, promise="E45")  # noqa: E501
PAUSE = Edge(name="pause", sources=_CLAIMED, target=State.PAUSED, not_before=NotBefore.DUE_AT, promise="O09")
PAUSE_DUE = Edge(name="lay_down", sources=_PENDING, target=State.PAUSED, fence=Fence.NONE, promise="O09")
RESUME = Edge(name="resume", sources=_PAUSED, target=State.PENDING, fence=Fence.NONE, promise="O09")
REPLAY = Edge(name="replay", sources=_FAILED, target=State.PENDING, fence=Fence.NONE, attempts=Attempts.RESET, not_before=NotBefore.NOW, runs_alone=Flag.CLEAR, done_at=Flag.CLEAR, waiting=Flag.CLEAR, remembered=True, promise="O01")  # noqa: E501
RERUN = Edge(name="rerun", sources=(State.FAILED, State.DONE), target=State.PENDING, fence=Fence.NONE, attempts=Attempts.RESET, not_before=NotBefore.NOW, runs_alone=Flag.CLEAR, done_at=Flag.CLEAR, waiting=Flag.CLEAR, remembered=True, promise="T16")  # noqa: E501
REMATCH = Edge(name="rematch", sources=_FAILED, target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, remembered=True, promise="O01")  # noqa: E501
DISCARD = Edge(name="discard", sources=_FAILED, target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, remembered=True, promise="O01")  # noqa: E501
CANCEL = Edge(name="cancel", sources=_PENDING + _PAUSED + _BLOCKED, target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, remembered=True, promise="O12")  # noqa: E501
CANCEL_REPLACED = Edge(name="cancel_replaced", sources=(State.DONE,), target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, remembered=True, promise="O12")  # noqa: E501
RUN_NOW = Edge(name="run_now", sources=_PENDING, target=State.PENDING, fence=Fence.NONE, not_before=NotBefore.NOW, remembered=True, promise="O12")  # noqa: E501
TERMINATE = Edge(name="terminate", sources=_CLAIMED, target=State.CLAIMED, fence=Fence.NONE, remembered=True, promise="O12")  # noqa: E501
BORN_BLOCKED = Edge(name="born_blocked", sources=(), target=State.BLOCKED, fence=Fence.NONE, attempts=Attempts.RESET, not_before=NotBefore.NOW, promise="F03")  # noqa: E501
UNBLOCK = Edge(name="unblock", sources=_BLOCKED, target=State.PENDING, fence=Fence.NONE, not_before=NotBefore.AT_LEAST_NOW, promise="F03")  # noqa: E501
UNSTAGE = Edge(name="unstage", sources=_BLOCKED, target=State.PENDING, fence=Fence.NONE, not_before=NotBefore.AT_LEAST_NOW, promise="T27")  # noqa: E501
RELAY_STAGED = Edge(name="relay_staged", sources=_BLOCKED + _PENDING, target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, promise="T27")  # noqa: E501
MOVE_SIGNAL = Edge(name="move_signal", sources=_BLOCKED, target=State.DONE, fence=Fence.NONE, done_at=Flag.SET, promise="T13")  # noqa: E501
REFUSE_SIGNAL = Edge(name="refuse_signal", sources=_BLOCKED, target=State.FAILED, fence=Fence.NONE, remembered=True, promise="T13")  # noqa: E501
BLOCK = Edge(name="block", sources=_CLAIMED, target=State.BLOCKED, not_before=NotBefore.DUE_AT, promise="F04")
REROUTE = Edge(name="reroute", sources=_CLAIMED, target=State.PENDING, not_before=NotBefore.DUE_AT, promise="F04")
QUARANTINE = Edge(name="quarantine", sources=UNFINISHED, guard=Guard.RESTORED, target=State.FAILED, fence=Fence.NONE, remembered=True, promise="O10")  # noqa: E501
# fmt: on

EDGES = tuple(value for value in globals().values() if isinstance(value, Edge))


def diagram() -> str:
    """Return the Mermaid state diagram shown in schema/README.md."""
    lines = ["stateDiagram-v2"]
    for edge in EDGES:
        for source in edge.sources or ("[*]",):
            notes = [edge.name]
            if edge.guard is not Guard.NONE:
                notes.append(f"[{edge.guard}]")
            if edge.attempts is Attempts.SPEND:
                notes.append("attempts +1")
            lines.append(f"    {source} --> {edge.target}: {' '.join(notes)}")
    return "\n".join(lines)
