"""Consumers (durable readers of a tenant's lifecycle stream), their leases, dead letters and poll results."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import require_id
from outbox_core.common.payload import stored_count, stored_text
from outbox_core.engine.model.dead_letters import DeadLetter, LetterKind, delivery_letter_id
from outbox_core.errors import ConsumerNotFoundError, ConsumerRetiredError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime, timedelta

    from outbox_core.observers.events import LifecycleEvent


IDLE_SUFFIX = ":idle"
"""Appended to the owner's name while a lease is kept between polls. If that lease expires, no attempt is counted."""


class Start(StrEnum):
    """Where a consumer without a cursor starts, whether it is new or its record was lost."""

    BEGINNING = "beginning"
    """Start at the first event, or reconcile if it has been pruned."""

    LATEST = "latest"
    """Reconcile, then observe later events."""


class LetterState(StrEnum):
    """The state of a dead-lettered delivery."""

    UNRESOLVED = "unresolved"
    REPLAYING = "replaying"
    """An operator requested a replay, which runs at the consumer's next poll."""

    RESOLVED = "resolved"


@dataclass(frozen=True, slots=True, kw_only=True)
class FailedAttempts:
    """The failed attempts at a consumer's next event. The count restarts for each event."""

    event_id: str
    attempts: int
    next_attempt_at: datetime
    failure_class: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Consumer:
    """The stored registration and its cursor."""

    tenant_id: str
    consumer_id: str
    start: Start
    cursor: int | None
    """The last acknowledged sequence number. None before the consumer starts, and -1 if the stored one is invalid."""

    registered_at: datetime
    must_reconcile: bool = False
    retired_at: datetime | None = None
    paused_at: datetime | None = None
    stopped_for: str = ""
    """Why it waits for an operator, or "" if it does not."""

    damaged: bool = False
    """Whether the record could not be decoded, so that only its ids are reliable."""

    lease_owner: str = ""
    lease_until: datetime | None = None
    heartbeat_at: datetime | None = None
    """When its lease was last taken or renewed."""

    fence: int = 0
    failing: FailedAttempts | None = None
    idle_polls: int = 0
    """The number of consecutive empty polls."""

    next_poll_at: datetime | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsumerSnapshot:
    """A consumer (None if unregistered), the stream head and the server time, from one read.

    `replays` is true if it has dead letters waiting for replay.
    """

    consumer: Consumer | None
    head: int
    now: datetime
    replays: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """A consumer as of taking its lease. Later writes require `fence` and a consumer that is not retired.

    `taken_at` is server time. Unless renewed, the lease expires `CONSUMER_LEASE` later.
    """

    consumer: Consumer
    fence: int
    taken_at: datetime

    @property
    def consumer_id(self) -> str:
        """The leased consumer's id."""
        return self.consumer.consumer_id


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryLetter:
    """A dead-lettered delivery with a copy of its event. `event` is None if it could not be decoded."""

    tenant_id: str
    consumer_id: str
    event_id: str
    sequence: int
    event: LifecycleEvent | None
    attempts: int
    failure_class: str
    parked_at: datetime
    state: LetterState = LetterState.UNRESOLVED
    replays: int = 0
    settled_at: datetime | None = None
    settled_by: str = ""
    settled_why: str = ""
    traceback: str = ""


class Poll(StrEnum):
    """The result of a poll."""

    IDLE = "idle"
    OBSERVED = "observed"
    RETRYING = "retrying"
    """The next event failed and its retry is not due yet."""

    BUSY = "busy"
    """Another process holds the lease."""

    LOST = "lost"
    """The lease was lost during the poll, and later writes were rejected."""

    UNKNOWN = "unknown"
    """A newer version wrote a type of event that this process does not know."""

    PAUSED = "paused"
    STOPPED = "stopped"
    RETIRED = "retired"
    UNREGISTERED = "unregistered"


@dataclass(frozen=True, slots=True, kw_only=True)
class PollReport:
    """The result and counts of one poll."""

    tenant_id: str
    consumer_id: str
    poll: Poll
    observed: int = 0
    failed: int = 0
    superseded: int = 0
    """The number of events that were skipped as obsolete, such as the deletion of a record that has been restored."""

    parked: int = 0
    replayed: int = 0
    reconciled: bool = False
    more: bool = False
    """Whether further events are ready."""

    lag: int = 0
    wait: timedelta | None = None
    """The delay until another poll may find work, or None if that depends on a new event."""


# These detect ids that would change on restart. `require_consumer_id` states the rules.
_HEX = re.compile(r"(?=.*\d)[0-9a-f]{8,}")
_MANY_DIGITS = 5
_TOKEN_CHARS = 16
_TOKEN_NUMBERS = 3
_PROCESS_IDS_FROM = 100
_PART = re.compile(r"[._-]")
_DIGITS = re.compile(r"\d+")


def own_names(owner: str) -> list[str]:
    """Return the names under which an owner may hold a lease."""
    polling = owner.removesuffix(IDLE_SUFFIX)
    return [polling, polling + IDLE_SUFFIX]


def resume_after(cursor: int | None) -> int:
    """Return the sequence number to resume after: 0 if the cursor is missing or invalid."""
    return max(0, cursor or 0)


def lag(cursor: int | None, head: int) -> int:
    """Return how many events a consumer has not acknowledged."""
    return max(0, head - resume_after(cursor))


def require_registered(consumer: Consumer | None, tenant_id: str, consumer_id: str) -> Consumer:
    """Return a consumer that was looked up, or raise ConsumerNotFoundError if there was none."""
    if consumer is None:
        raise ConsumerNotFoundError(f"tenant {tenant_id} has no consumer {consumer_id!r}")
    return consumer


def require_active(consumer: Consumer | None, tenant_id: str, consumer_id: str) -> None:
    """Raise ConsumerNotFoundError or ConsumerRetiredError unless the consumer that was looked up is active."""
    if require_registered(consumer, tenant_id, consumer_id).retired_at is not None:
        raise ConsumerRetiredError(f"consumer {consumer_id!r} is retired; register it again to bring it back")


def require_consumer_id(text: object, *, host: str, process_id: int) -> str:
    """Return the consumer id, or raise InvalidInputError if it is invalid or would change on restart (L22).

    A consumer named after a host, a process id or a random id would lose its cursor, and the abandoned cursor would
    block pruning. An id looks random if it has 5 consecutive digits, or if a part between dots, dashes and underscores
    is 8 or more hexadecimal characters including a digit, or 16 or more characters with three groups of digits.
    `deadbeef-role` and `dashboard-2` pass. Process ids below 100 belong to containers and are stable across restarts.
    """
    consumer_id = require_id(text, "consumer id")
    folded = consumer_id.casefold()
    numbers = _DIGITS.findall(folded)
    why = ""
    if any(_contains_name(folded, name) for name in _host_names(host)):
        why = "contains this host's name"
    elif process_id >= _PROCESS_IDS_FROM and str(process_id) in numbers:
        why = "contains a process id"
    elif any(map(_is_random, _PART.split(folded))) or any(len(number) >= _MANY_DIGITS for number in numbers):
        why = "looks like a random id"
    if why:
        raise InvalidInputError(
            f"consumer id {consumer_id!r} {why}, so a restart would lose its cursor; name its role, e.g. board-cache"
        )
    return consumer_id


def _host_names(host: str) -> set[str]:
    """Return the full and short host names, excluding localhost."""
    full_name = host.casefold()
    return {full_name, full_name.partition(".")[0]} - {"", "localhost", "localhost.localdomain"}


def _contains_name(consumer_id: str, name: str) -> bool:
    return re.search(rf"(?:^|[._-]){re.escape(name)}(?:$|[._-])", consumer_id) is not None


def _is_random(part: str) -> bool:
    is_token = len(part) >= _TOKEN_CHARS and len(_DIGITS.findall(part)) >= _TOKEN_NUMBERS
    return is_token or _HEX.fullmatch(part) is not None


@dataclass(frozen=True, slots=True, kw_only=True)
class Floor:
    """The pruning limit: events up to `acknowledged` can be removed once they are old enough.

    `held_by` names the consumers that need later events, and `why` explains this in one line.
    """

    acknowledged: int
    held_by: tuple[str, ...]
    why: str


def floor_of(consumers: Iterable[Consumer], head: int) -> Floor:
    """Return the pruning limit that these consumers allow (L13).

    A consumer with a missing or invalid cursor retains everything, a retired one nothing, and a paused one its unseen
    events. Without consumers, only age applies.
    """
    active = [consumer for consumer in consumers if consumer.retired_at is None]
    without_cursor = tuple(sorted(consumer.consumer_id for consumer in active if not _valid(consumer.cursor, head)))
    if without_cursor:
        return Floor(acknowledged=0, held_by=without_cursor, why=f"{', '.join(without_cursor)} has no cursor yet")
    reached = min((consumer.cursor for consumer in active if consumer.cursor is not None), default=head)
    holding = tuple(sorted(consumer.consumer_id for consumer in active if consumer.cursor == reached < head))
    behind = f"{', '.join(holding)} has acknowledged {reached} of {head}"
    why = behind if holding else "no consumer needs these events; they are kept for the retention period"
    return Floor(acknowledged=reached, held_by=holding, why=why)


def _valid(cursor: int | None, head: int) -> bool:
    return cursor is not None and 0 <= cursor <= head


def letter_of_delivery(tenant_id: str, letter: Mapping[str, Any]) -> DeadLetter:
    """Return the dead letter for a stored delivery, whose `parked_at` must be a datetime."""
    consumer_id = stored_text(letter, "consumer_id")
    event_id = stored_text(letter, "event_id")
    return DeadLetter(
        kind=LetterKind.DELIVERY,
        tenant_id=tenant_id,
        letter_id=delivery_letter_id(tenant_id, consumer_id, event_id),
        event_id=event_id,
        seq=stored_count(letter, "sequence"),
        parked_at=letter["parked_at"],
        attempts=stored_count(letter, "attempts"),
        error_class=stored_text(letter, "failure_class"),
        error="",
        consumer_id=consumer_id,
        replays=stored_count(letter, "replays"),
        key=letter.get("_id"),
    )
