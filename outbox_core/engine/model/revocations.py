"""Decide which calls a stored revocation applies to. `engine/run/revocations.py` explains why it is stored."""

from __future__ import annotations

from datetime import datetime, timedelta

LONGEST_TRANSACTION = timedelta(minutes=2)
"""Twice MongoDB's default for `transactionLifetimeLimitSeconds`."""


def applies(revoked_at: datetime | None, called_at: datetime | None) -> bool:
    """Return whether a stored revocation applies to a call. It does not apply to a later call with the same id."""
    return revoked_at is not None and called_at is not None and revoked_at >= called_at
