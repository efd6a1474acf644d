"""The state machine and retry schedule of a consumer's deliveries.

As with effects, stores derive the filter and update of every consumer write from an edge.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum

RETRIES = (
    timedelta(seconds=1),
    timedelta(seconds=5),
    timedelta(seconds=30),
    timedelta(minutes=5),
    timedelta(minutes=15),
)
"""Delays between delivery attempts. The last applies to all later attempts. The consumer's later events wait (L09)."""

MAX_ATTEMPTS = 10
"""Failed attempts before an event is dead-lettered (L10)."""

MAX_FAILURE_CLASS_CHARS = 100

AUDIT_POISONED = "lifecycle-observation:consumer-poisoned"
AUDIT_REPLAYED = "lifecycle-observation:consumer-replayed"
AUDIT_REGISTERED = "lifecycle-observation:consumer-registered"
AUDIT_RETIRED = "lifecycle-observation:consumer-retired"
AUDIT_RECONCILED = "lifecycle-observation:consumer-reconciled"
AUDIT_SUPERSEDED = "lifecycle-observation:event-superseded"
AUDIT_RESOLVED = "lifecycle-observation:letter-resolved"
AUDIT_RECONCILE_ASKED = "lifecycle-observation:reconcile-asked"
AUDIT_SKIPPED = "lifecycle-observation:consumer-skipped"


class CursorChange(StrEnum):
    """How an edge changes the cursor."""

    KEEP = "kept"
    EVENT = "the event"
    HEAD = "the head that was read before"


class DeliveryFence(StrEnum):
    """Whether an edge increments the fence, requires it or ignores it."""

    NONE = "-"
    MINT = "+1"
    HOLD = "holds"


class FailureChange(StrEnum):
    """How an edge changes the count of failed attempts at the next event."""

    KEEP = "kept"
    COUNT = "+1"
    CLEAR = "cleared"


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryEdge:
    """One write to a consumer's record.

    All edges except `register` require that the consumer is not retired. Moving the cursor to an event requires that it
    is unchanged since it was read (L07). `audit` is the code of the audit record committed with the write. After an
    edge that `releases_lease`, late writes under that lease are rejected even if the fence is unchanged.
    """

    name: str
    fence: DeliveryFence
    cursor: CursorChange = CursorChange.KEEP
    failing: FailureChange = FailureChange.KEEP
    audit: str = ""
    releases_lease: bool = False
    promise: str


REGISTER = DeliveryEdge(
    name="register",
    fence=DeliveryFence.NONE,
    failing=FailureChange.CLEAR,
    audit=AUDIT_REGISTERED,
    releases_lease=True,
    promise="L05",
)
LEASE = DeliveryEdge(name="lease", fence=DeliveryFence.MINT, promise="L07")
RENEW = DeliveryEdge(name="renew", fence=DeliveryFence.HOLD, promise="L07")
BEGIN = DeliveryEdge(name="begin", fence=DeliveryFence.HOLD, cursor=CursorChange.EVENT, promise="L05")
ACK = DeliveryEdge(
    name="ack", fence=DeliveryFence.HOLD, cursor=CursorChange.EVENT, failing=FailureChange.CLEAR, promise="L06"
)
SUPERSEDE = DeliveryEdge(
    name="supersede",
    fence=DeliveryFence.HOLD,
    cursor=CursorChange.EVENT,
    failing=FailureChange.CLEAR,
    audit=AUDIT_SUPERSEDED,
    promise="L18",
)
FAIL = DeliveryEdge(name="fail", fence=DeliveryFence.HOLD, failing=FailureChange.COUNT, promise="L09")
DEAD_LETTER = DeliveryEdge(
    name="park",
    fence=DeliveryFence.HOLD,
    cursor=CursorChange.EVENT,
    failing=FailureChange.CLEAR,
    audit=AUDIT_POISONED,
    promise="L10",
)
RECONCILE = DeliveryEdge(
    name="reconcile",
    fence=DeliveryFence.HOLD,
    cursor=CursorChange.HEAD,
    failing=FailureChange.CLEAR,
    audit=AUDIT_RECONCILED,
    promise="L12",
)
STOP = DeliveryEdge(name="stop", fence=DeliveryFence.HOLD, promise="L12")
RELEASE = DeliveryEdge(name="rest", fence=DeliveryFence.HOLD, releases_lease=True, promise="L15")
ASK_RECONCILE = DeliveryEdge(
    name="ask_reconcile",
    fence=DeliveryFence.MINT,
    failing=FailureChange.CLEAR,
    audit=AUDIT_RECONCILE_ASKED,
    releases_lease=True,
    promise="L12",
)
SKIP = DeliveryEdge(
    name="skip",
    fence=DeliveryFence.MINT,
    cursor=CursorChange.HEAD,
    failing=FailureChange.CLEAR,
    audit=AUDIT_SKIPPED,
    releases_lease=True,
    promise="L12",
)
ASK_REPLAY = DeliveryEdge(name="ask_replay", fence=DeliveryFence.NONE, audit=AUDIT_REPLAYED, promise="L11")
RETIRE = DeliveryEdge(
    name="retire",
    fence=DeliveryFence.MINT,
    failing=FailureChange.CLEAR,
    audit=AUDIT_RETIRED,
    releases_lease=True,
    promise="L14",
)


def retry_delay(attempts: int) -> timedelta:
    """Return the delay after `attempts` failures, counted from 1."""
    return RETRIES[min(attempts, len(RETRIES)) - 1]


def failure_class(error: BaseException) -> str:
    """Return the truncated class name of an observer's exception. Its message is never stored (L10)."""
    return type(error).__name__[:MAX_FAILURE_CLASS_CHARS]
