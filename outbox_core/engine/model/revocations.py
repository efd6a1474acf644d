"""Decide which calls a stored revocation applies to. `engine/run/revocations.py` explains why it is stored."""

from __future__ import annotations

from datetime import datetime, timedelta

LONGEST_TRANSACTION = timedelta(minutes=2)
"""Twice MongoDB's default for `transactionLifetimeLimitSeconds`."""

ALREADY_CALLED = "?"
"""Takes the place of the tenant in the key of a revocation for the calls of any tenant that have been made already.

A canvas's later tasks ignore it, unlike a revocation for ALL_TENANTS, because another tenant may choose the id later.
"""

UNTIL = "until"
"""The field of an early revocation, which also applies to the calls that are made up to that time."""


def applies(revoked_at: datetime | None, called_at: datetime | None) -> bool:
    """Return whether a stored revocation applies to a call. The time of an early revocation is that of its end."""
    return revoked_at is not None and called_at is not None and revoked_at >= called_at
