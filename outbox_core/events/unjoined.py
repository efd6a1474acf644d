"""Warn of a write that is stored at once although its caller is in a transaction."""

from __future__ import annotations

import inspect
import logging
from functools import cache

from outbox_core.tasks.api import transaction_of


def warn_if_in_transaction(what: str, fix: str) -> None:
    """Warn once for each line of the application that makes such a write."""
    if transaction_of(None, None) is None:
        return
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("outbox_core."):
        frame = frame.f_back
    if frame is not None:
        _warn(f"{frame.f_code.co_filename}:{frame.f_lineno}", what, fix)


@cache
def _warn(place: str, what: str, fix: str) -> None:
    logging.getLogger("outbox.append").warning(
        "%s: %s does not join the open transaction, so a rollback does not undo it; %s. "
        "If that is intended, put it inside `with outbox.outside_transaction():`",
        place,
        what,
        fix,
    )
