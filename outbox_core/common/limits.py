"""Fixed and configurable limits, the constraints between them, and the notation of their durations."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.common.redaction import safe_repr
from outbox_core.errors import ConfigurationError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from datetime import datetime

FAILOVER = timedelta(seconds=12)
"""How long a replica set may take to elect a new primary (its election time-out and the catch-up)."""

DEFAULT_LEASE = timedelta(seconds=30)
"""The lease, unless it is set or the other limits need a longer one."""

DEFAULT_SCHEDULE_GRACE = timedelta(minutes=5)
"""How late a scheduled event counts as on time, unless that is set. Only a grace that is set skips every later one."""

DONE_TTL = timedelta(days=7)
"""The longest retention of done effects. It is fixed by the schema's TTL index."""

SHORTEST_RETENTION = timedelta(hours=1)

RUN_TTL = timedelta(days=90)
"""Retention of run records. They outlive effects to distinguish a finished launch from one that never ran."""

ALARM_TTL = timedelta(days=7)
"""Retention of an alarm condition after it last occurred."""

TICK_SHARE = 0.8
"""A tick is due again after this fraction of its interval, so a slightly early one is not lost."""

MAX_SHARED_TENANTS = 32
"""How many tenants share the commands of one claim or drain."""

MAX_STOPPED_WORKERS = 500
"""How many workers that were asked to stop are remembered for each tenant."""

MAX_MARKS = 8
MARKS_PER_GRACE = 6
MAX_ID_CHARS = 64
MAX_EVENT_ID_CHARS = 128
MAX_TRACEBACK_CHARS = 8_000
MAX_ERROR_CHARS = 2_000
MAX_ERROR_CLASS_CHARS = 100
MAX_HISTORY = 20
MAX_HISTORY_ERROR_CHARS = 500
MAX_ATTRIBUTES_BYTES = 8 * 1024
MAX_JSON_DEPTH = 64
MAX_TASK_RESULT_BYTES = 4 * 1024 * 1024
"""For the result backend "outbox". The result shares a document of at most 16 MiB with its call."""

MAX_CALL_BYTES = 16 * 1024 * 1024
MAX_CANVAS_BYTES = 64 * 1024 * 1024
"""For a call together with its chain and links."""

DEFAULT_EVENT_BYTES = 256 * 1024
MAX_RESULT_BYTES = 64 * 1024
MAX_VARS_BYTES = 64 * 1024
MAX_SUBSCRIPTION_BYTES = 1024 * 1024
"""Maximum size of a subscription. A drain reads all subscriptions of its tenant."""

TRANSACTIONAL_MARGIN = timedelta(seconds=15)
"""How far a transactional run's lease extends past its time limit, to leave time for the commit."""

CLAIM_WRITE_TIME = timedelta(seconds=2)
"""Server-side time limit for writing a claim."""

CLAIM_ARRIVAL = timedelta(seconds=3)
"""A claim's write has no effect if it starts more than this long after its candidates were read."""

MAX_CLAIM_BATCH = 200  # Larger claims would save only a few commands per 500 effects.
DEFAULT_RATE = 50
"""Dead letters replayed or discarded per second, unless the operator chooses a rate."""

MAX_COMMAND_ROWS = 1_000
MAX_EVENT_BATCH = 1_000
"""Also bounds journal lookups, because entries are indexed by their last sequence number."""

EVENT_BYTES_CEILING = 2 * 1024 * 1024
"""Stored JSON takes less than seven times its text size, and a document is limited to 16 MB."""

MAX_COLUMN_CARDS = 1_000
"""Maximum cards in a column being renamed or removed, because they all move in one transaction."""

DIRECT_GAP_GRACE = timedelta(seconds=3)
"""How long later events wait for one that is published outside a transaction, and has its number but is not stored."""

RELAY_LEASE = timedelta(seconds=5)
"""A relay that sends PostgreSQL nothing for this long loses its lock."""

BLOCKED_WRITE_TIME = timedelta(seconds=2)
"""The time limit of a write that an open transaction may be blocking, if other work waits for the same thread."""

FILL_TIME = timedelta(milliseconds=500)
"""How long filling gaps may wait. An open transaction that has inserted one of the numbers blocks the write."""


_UNITS = (("d", timedelta(days=1)), ("h", timedelta(hours=1)), ("m", timedelta(minutes=1)), ("s", timedelta(seconds=1)))

_UNIT_SECONDS = {
    name: seconds
    for names, seconds in {
        "ms": 0.001,
        "s sec secs second seconds": 1,
        "m min mins minute minutes": 60,
        "h hr hrs hour hours": 3_600,
        "d day days": 86_400,
        "w week weeks": 604_800,
    }.items()
    for name in names.split()
}
_NUMBER = re.compile(r"\d{1,9}(?:\.\d{1,9})?", re.ASCII)
_DURATION_PART = re.compile(rf"({_NUMBER.pattern})\s*({'|'.join(_UNIT_SECONDS)})(?![a-z])\s*", re.ASCII)
_DURATION = re.compile(rf"(?:{_DURATION_PART.pattern}){{1,6}}", re.ASCII)
_MAX_DURATION = timedelta(days=3_650)

Duration = timedelta | float | str
"""A timedelta, a number of seconds, or text such as "10m"."""


def whole_milliseconds(instant: datetime) -> datetime:
    """Truncate a time to the precision with which it is stored."""
    return instant.replace(microsecond=instant.microsecond // 1_000 * 1_000)


def duration_text(duration: timedelta) -> str:
    """Return a duration in the notation of the settings, in its largest whole unit: 500ms, 30s, 10m, 2h, 1d."""
    for unit, length in _UNITS:
        if duration and not duration % length:
            return f"{duration // length}{unit}"
    return f"{duration / timedelta(milliseconds=1):g}ms" if duration else "0s"


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of one deployment; each is the setting OUTBOX_<NAME>.

    Raises ConfigurationError, naming the settings involved, if a constraint is violated. For example, a write must
    time out before its gap is filled, and a lease must outlast a failover (E06).
    """

    op_timeout: timedelta = timedelta(seconds=10)
    gap_grace: timedelta = timedelta(seconds=30)
    poison_ticks: int = 20
    poison_interval: timedelta = timedelta(seconds=5)
    drain_tick: timedelta = timedelta(seconds=3)
    sweep_tick: timedelta = timedelta(seconds=5)
    repair_tick: timedelta = timedelta(minutes=10)
    tick_expiry: timedelta = timedelta(minutes=10)
    event_batch: int = 200
    batch_rows: int = 5_000
    command_rows: int = 1_000
    claim_batch: int = 200
    claim_ahead: timedelta = timedelta(milliseconds=50)
    settle_interval: timedelta = timedelta(milliseconds=25)
    slice_time: timedelta = timedelta(seconds=1)
    effect_lease: timedelta = DEFAULT_LEASE
    end_unrenewed_runs: bool | None = None
    effect_time_limit: timedelta = timedelta(seconds=60)
    max_time_limit: timedelta = timedelta(hours=1)
    kill_grace: timedelta = timedelta(seconds=30)
    transactional_time_limit: timedelta = timedelta(seconds=45)
    tenant_slots: int = 0
    slot_hold: timedelta = timedelta(seconds=30)
    max_effect_attempts: int = 5
    backoff_base: timedelta = timedelta(seconds=15)
    backoff_cap: timedelta = timedelta(minutes=10)
    retry_later_max: timedelta = timedelta(hours=24)
    max_event_bytes: int = DEFAULT_EVENT_BYTES
    unknown_kind_alarm: timedelta = timedelta(minutes=10)
    consumer_lease: timedelta = timedelta(seconds=15)
    consumer_poll: timedelta = timedelta(seconds=5)
    consumer_idle_step: timedelta = timedelta(seconds=10)
    consumer_idle_cap: timedelta = timedelta(seconds=60)
    observe_batch: int = 100
    lifecycle_retention: timedelta = timedelta(days=30)
    prune_tick: timedelta = timedelta(hours=6)
    prune_batch: int = 5_000
    schedule_grace: timedelta = DEFAULT_SCHEDULE_GRACE
    audit_bound: timedelta = timedelta(seconds=2)

    def __post_init__(self) -> None:
        if self.effect_lease is DEFAULT_LEASE:
            needed = max(FAILOVER + self.op_timeout, 3 * self.slice_time)
            if needed >= DEFAULT_LEASE:
                object.__setattr__(self, "effect_lease", needed + FAILOVER)
        problems = list(self._problems())
        if problems:
            raise ConfigurationError("limits: " + "; ".join(problems))

    def _problems(self) -> Iterator[str]:
        values = {name: getattr(self, name) for name in self.__slots__}
        for name, value in values.items():
            if isinstance(value, timedelta) and value <= timedelta(0):
                yield f"{name.upper()} must be above 0"
        for name, value in values.items():
            if isinstance(value, int) and value < 1 and name not in {"tenant_slots", "end_unrenewed_runs"}:
                yield f"{name.upper()} must be at least 1"
        if self.tenant_slots < 0:
            yield "TENANT_SLOTS must be at least 1, or 0 for no limit"
        for message, holds in self._constraints().items():
            if not holds:
                yield message.format_map({name: _setting_text(name, value) for name, value in values.items()})

    def _constraints(self) -> dict[str, bool]:
        """Return whether each constraint holds, by its message. `{name}` stands for a setting and its value."""
        return {
            "{op_timeout} must be shorter than {gap_grace}": self.op_timeout < self.gap_grace,
            "{effect_lease} must exceed " + duration_text(FAILOVER) + " plus {op_timeout}": (
                self.effect_lease > FAILOVER + self.op_timeout
            ),
            "{slice_time} must be shorter than a third of {effect_lease}": self.slice_time < self.effect_lease / 3,
            "{slice_time} must be shorter than {slot_hold}": self.slice_time < self.slot_hold,
            "{tick_expiry} must be longer than DRAIN_TICK and SWEEP_TICK": (
                self.tick_expiry > max(self.drain_tick, self.sweep_tick)
            ),
            f"{{claim_batch}} must be at most {MAX_CLAIM_BATCH}": self.claim_batch <= MAX_CLAIM_BATCH,
            f"{{event_batch}} must be at most {MAX_EVENT_BATCH}": self.event_batch <= MAX_EVENT_BATCH,
            f"{{command_rows}} must be at most {MAX_COMMAND_ROWS}": self.command_rows <= MAX_COMMAND_ROWS,
            f"{{max_event_bytes}} must be at most {EVENT_BYTES_CEILING}": self.max_event_bytes <= EVENT_BYTES_CEILING,
            "{transactional_time_limit} must be at most 45s: MongoDB aborts transactions after 60s": (
                self.transactional_time_limit <= timedelta(seconds=45)
            ),
            "{effect_time_limit} must be at most {max_time_limit}": self.effect_time_limit <= self.max_time_limit,
            "{kill_grace} must be longer than {op_timeout}": self.kill_grace > self.op_timeout,
            "{backoff_base} must be at most {backoff_cap}": self.backoff_base <= self.backoff_cap,
            "{max_time_limit} must be at most 1h": self.max_time_limit <= timedelta(hours=1),
            "{consumer_lease} must be longer than {op_timeout}": self.consumer_lease > self.op_timeout,
            "{consumer_poll} must be at most {consumer_idle_cap}": self.consumer_poll <= self.consumer_idle_cap,
        }

    @property
    def allows_large_calls(self) -> bool:
        """Whether a call may exceed `max_event_bytes`, because that is either not set or has been raised."""
        return self.max_event_bytes is DEFAULT_EVENT_BYTES or self.max_event_bytes > DEFAULT_EVENT_BYTES

    def idle_delay(self, idle_polls: int) -> timedelta:
        """Return a consumer's delay, before jitter, after this many consecutive empty polls."""
        return min(self.consumer_poll + idle_polls * self.consumer_idle_step, self.consumer_idle_cap)

    @property
    def longest_consumer_lease(self) -> timedelta:
        """The maximum consumer lease. Leases are not renewed while a transactional observer runs."""
        return max(self.consumer_lease, self.transactional_time_limit + TRANSACTIONAL_MARGIN)

    @property
    def mark_interval(self) -> timedelta:
        """How often a waiting drain records the highest allocated sequence number."""
        return self.gap_grace / MARKS_PER_GRACE

    @property
    def renew_interval(self) -> timedelta:
        """How often an effect's lease is renewed."""
        return self.effect_lease / 3


def _setting_text(name: str, value: object) -> str:
    shown = duration_text(value) if isinstance(value, timedelta) else value
    return f"{name.upper()} ({shown})"


def parse_duration(text: str) -> timedelta:
    """Parse "500ms", "5min", "1h30m", "2 days", "1w" or a number of seconds. Raises ValueError otherwise."""
    normalized = text.strip() + ("s" if _NUMBER.fullmatch(text.strip()) else "")
    if _DURATION.fullmatch(normalized) is None:
        raise ValueError(f"{safe_repr(text)} is not a duration; use for example 500ms, 30s, 10m, 2h or 1d")
    seconds = sum(float(number) * _UNIT_SECONDS[unit] for number, unit in _DURATION_PART.findall(normalized))
    if seconds > _MAX_DURATION.total_seconds():
        raise ValueError(f"{safe_repr(text)} is longer than ten years; use for example 30s")
    duration = timedelta(seconds=seconds)
    if timedelta(0) < duration < timedelta(milliseconds=1):
        raise ValueError(f"{safe_repr(text)} is shorter than a millisecond; use for example 500ms")
    return duration


def http_date(text: str) -> datetime | None:
    """Parse the date in an HTTP header, or return None."""
    from email.utils import parsedate_to_datetime  # noqa: PLC0415 - senders do not need it

    try:
        parsed = parsedate_to_datetime(text)
        return parsed.replace(tzinfo=UTC) if parsed.tzinfo is None else parsed.astimezone(UTC)
    except (ValueError, TypeError, IndexError, OverflowError):
        return None


def as_duration(value: object, name: str) -> timedelta:
    """Convert a `Duration` to whole milliseconds. Raises InvalidInputError naming the option."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    with suppress(ValueError):
        parsed = parse_duration(f"{seconds:.3f}" if isinstance(seconds, float) else str(seconds))
        return timedelta(milliseconds=round(parsed / timedelta(milliseconds=1)))
    raise InvalidInputError(
        f'{name}: {value!r:.80} is not a duration of up to ten years; use for example "30s" or "2h"'
    )
