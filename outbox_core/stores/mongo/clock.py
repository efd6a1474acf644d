"""Read and estimate the server's time."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from outbox_core.common.system import SystemClock
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from pymongo.database import Database

_MAX_AGE_S = 10.0
_readings: WeakKeyDictionary[object, tuple[datetime, float]] = WeakKeyDictionary()
_clock = SystemClock()


def server_now(database: Database[dict[str, Any]]) -> datetime:
    """Read the primary's time."""
    with translated():
        now: datetime = database.aggregate([{"$documents": [{"now": "$$NOW"}]}]).next()["now"]
    return now


def estimated_now(database: Database[dict[str, Any]]) -> datetime:
    """Extrapolate from a recent reading, because an insert cannot use $$NOW. Lags by at most one round trip."""
    key = database.client.options  # Unlike the client, it is hashed by identity.
    reading = _readings.get(key)
    if reading is None or _clock.monotonic() - reading[1] > _MAX_AGE_S:
        reading = _readings[key] = server_now(database), _clock.monotonic()
    return reading[0] + timedelta(seconds=_clock.monotonic() - reading[1])
