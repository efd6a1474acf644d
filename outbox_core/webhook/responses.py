"""Map an HTTP response to an effect's outcome."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import TYPE_CHECKING

from outbox_core.errors import DefinitiveError, OutboxError, RetryLater

if TYPE_CHECKING:
    from collections.abc import Mapping

SOONEST = timedelta(seconds=1)
LATEST = timedelta(hours=1)
"""Retry-After is clamped to this range."""

_RETRYABLE = {HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS}
_RETRY_AFTER_STATUSES = {HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE}
_SECONDS = re.compile(r"\d+", re.ASCII)
_MAX_DIGITS = 9


class NotDeliveredError(OutboxError):
    """A delivery attempt failed and can be retried."""


@dataclass(frozen=True, slots=True)
class Answer:
    """A response from `origin`, with lower-case header names and an excerpt of the body."""

    origin: str
    status: int
    headers: Mapping[str, str]
    excerpt: str


def judge(answer: Answer, now: datetime) -> None:
    """Raise RetryLater, NotDeliveredError or DefinitiveError unless the status is 2xx."""
    status = answer.status
    if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        return
    message = f"{answer.origin} answered {status}" + (f": {answer.excerpt}" if answer.excerpt else "")
    if HTTPStatus.MULTIPLE_CHOICES <= status < HTTPStatus.BAD_REQUEST:
        raise DefinitiveError(f"{message}; redirects are not followed: use the final URL in the subscription")
    if status in _RETRY_AFTER_STATUSES and (delay := retry_after(answer.headers, now)) is not None:
        raise RetryLater(delay, message)
    if HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in _RETRYABLE:
        raise DefinitiveError(message)
    raise NotDeliveredError(message)


def retry_after(headers: Mapping[str, str], now: datetime) -> timedelta | None:
    """Return the Retry-After delay, clamped to SOONEST and LATEST, or None if it is missing or invalid.

    A date is compared with the response's Date header, if present, to allow for clock skew.
    """
    text = headers.get("retry-after", "").strip()
    if _SECONDS.fullmatch(text):
        delay = LATEST if len(text) > _MAX_DIGITS else timedelta(seconds=int(text))
    else:
        until = _date(text)
        if until is None:
            return None
        delay = until - (_date(headers.get("date", "")) or now)
    return max(SOONEST, min(delay, LATEST))


def _date(text: str) -> datetime | None:
    try:
        parsed = parsedate_to_datetime(text)
        return parsed.replace(tzinfo=UTC) if parsed.tzinfo is None else parsed.astimezone(UTC)
    except (ValueError, TypeError, IndexError, OverflowError):
        return None
