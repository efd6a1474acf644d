"""End the retention of the receipts of `run_once`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.operations.events.store.search import MongoEventSearch

if TYPE_CHECKING:
    from outbox_core.wiring import Wiring

_PAGE = 1_000
_INTERVAL_S = 600.0


def review_receipts(outbox: Wiring) -> float:
    """Review a page of receipts, and return the seconds until the next. Raises TransientError."""
    receipts = outbox.postgres.receipts(outbox.settings.mongo_db)
    reviewed = receipts.review(outbox.store.part(MongoEventSearch).tasks, outbox.store.maintenance.now, _PAGE)
    return 0.0 if reviewed == _PAGE else _INTERVAL_S * outbox.runtime.entropy.jitter()
