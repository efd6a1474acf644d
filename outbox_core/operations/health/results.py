"""The results of `outbox doctor`'s checks."""

from __future__ import annotations

from typing import NamedTuple

MAX_LISTED = 5


class CheckResult(NamedTuple):
    """The result of a check. `status` is ok, warning or error."""

    status: str
    text: str
    fix: str = ""


def finding_of(items: list[str], text: str, fix: str, status: str = "error") -> CheckResult | None:
    """Return a result that lists the first items, or None if there are none."""
    more = f" and {len(items) - MAX_LISTED} more" if len(items) > MAX_LISTED else ""
    return CheckResult(status, f"{text} {', '.join(items[:MAX_LISTED])}{more}", fix) if items else None
