"""Let a task or bot hold its limit, which stops all starts under it for a time, as a Retry-After header asks."""

from __future__ import annotations

import logging
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, TypeAlias

from outbox_core.common.limits import duration_text, http_date, parse_duration
from outbox_core.errors import ConfigurationError, TransientError

if TYPE_CHECKING:
    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.store.store import Tenant

HoldTime: TypeAlias = timedelta | datetime | float | str | bytes | None

DEFAULT_HOLD = timedelta(minutes=1)
MAX_RETRY_AFTER = timedelta(days=1)
"""The longest hold that is given as text or as a number. Such a value probably comes from an HTTP response."""

MAX_HOLD = timedelta(days=31)

_log = logging.getLogger("outbox.run")


def hold_limit(store: Tenant, quota: Quota, by: str, until: HoldTime, now: datetime, *, digest: str = "") -> None:
    """Stop all starts under a limit, as it applies to the store's tenant and a key. A hold is never shortened.

    A failed write is only logged, because the caller must still reach its retry. The next call that the remote service
    refuses then holds the limit.
    """
    hold_for(store, quota, by, hold_length(quota.name, until, now), digest)


def hold_for(store: Tenant, quota: Quota, by: str, length: timedelta, digest: str = "") -> None:
    """Like `hold_limit`, for a length that has been checked."""
    if length <= timedelta(0):
        return
    try:
        store.effects.hold_limiter(quota.limiter_key(store.tenant_id, digest), length, by)
    except TransientError as error:
        _log.warning("the limit %s could not be held: %s", quota.name, error)
        return
    whose = f" for tenant {store.tenant_id}" if quota.per_tenant else ""
    whose += " for one key" if digest else ""
    _log.info("%s holds the limit %s%s for %s", by, quota.name, whose, duration_text(length))


def no_limit(label: str) -> ConfigurationError:
    """Return the error for a call of `hold_limit` by a task or bot without a limit."""
    return ConfigurationError(f"{label} has no limit to hold; give it limit=Limit(...), rate_limit or concurrency")


def hold_length(name: str, until: HoldTime, now: datetime) -> timedelta:
    """Return the length of a hold. A value that is malformed or too far away is replaced, with a warning."""
    length = _parse(until, now)
    if length is None:
        text = "limit %s: %.80r is not a duration, a time or a Retry-After value; holding it for %s"
        _log.warning(text, name, until, duration_text(DEFAULT_HOLD))
        return DEFAULT_HOLD
    longest = MAX_HOLD if isinstance(until, datetime | timedelta) else MAX_RETRY_AFTER
    if length > longest:
        _log.warning("limit %s: %.80r is too far away; holding it for %s", name, until, duration_text(longest))
    return min(length, longest)


def _parse(until: object, now: datetime) -> timedelta | None:
    if isinstance(until, timedelta):
        return until
    if isinstance(until, datetime):
        return (until if until.tzinfo else until.replace(tzinfo=UTC)) - now
    if isinstance(until, int | float) and not isinstance(until, bool):
        return _seconds(until, now)
    if isinstance(until, bytes):
        until = until.decode("latin-1")
    return _parse_text(until.strip(), now) if isinstance(until, str) else None


def _parse_text(text: str, now: datetime) -> timedelta | None:
    if text.isascii() and text.replace(".", "", 1).isdigit():
        return _seconds(float(text), now)
    with suppress(ValueError):
        return parse_duration(text)
    date = http_date(text)
    return None if date is None else date - now


def _seconds(number: float, now: datetime) -> timedelta | None:
    """Convert a number to the length of a hold, or return None for NaN.

    A number near the current Unix time is a moment, which is how many APIs give the reset of a limit. Any other number
    is seconds. A negative one means that the reset is in the past, and counts as 0.
    """
    if number != number:  # noqa: PLR0124 - NaN; `math.isnan` fails for a huge int
        return None
    if (now - MAX_HOLD).timestamp() <= number <= (now + MAX_HOLD).timestamp():
        number -= now.timestamp()
    return timedelta(seconds=max(0, min(number, 2 * MAX_HOLD.total_seconds())))
