"""Detect skew between this process's clock and the database's.

The database clock decides what is due, so skew runs nothing early. But Celery expires messages by the sender's and
receiver's clocks: a worker far ahead discards every message, and a sender far behind has all of its messages discarded.
Nothing else reports this.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.api import Outbox
from outbox_core.domain.errors import OutboxError
from outbox_core.domain.limits import duration_text
from outbox_core.domain.throttle import LogThrottle
from outbox_core.ports.telemetry import Alarm, NoMeters
from tasks.app import settings

if TYPE_CHECKING:
    from outbox_core.ports.maintenance import LifecycleMaintenance
    from outbox_core.ports.telemetry import Meters

TOLERATED_SHARE = 0.1
"""The tolerated skew, as a fraction of TICK_EXPIRY."""

_logger = logging.getLogger("outbox.clock")
_looks = {"worker": LogThrottle(), "beat": LogThrottle(), "discarded": LogThrottle(timedelta(minutes=1))}
_alarms = LogThrottle()
_discarded = 0
_NO_METERS = NoMeters()


def note_discarded() -> None:
    """Count an expired message, and check whether clock skew is the cause."""
    global _discarded  # noqa: PLW0603 - a process has one clock
    _discarded += 1
    check_in_background("discarded")


def check_in_background(why: str) -> None:
    """Compare the clocks in a background thread, throttled separately for each `why`."""
    if _looks[why].is_time(why, time.monotonic()):
        # Skip the check if no thread can be started.
        with suppress(RuntimeError):
            threading.Thread(target=_look, name="outbox-clock", daemon=True).start()


def _look() -> None:
    # Use a separate, short-lived connection: the process may fork, and its main connection may be in use.
    with closing(Outbox.from_settings(settings)) as outbox:
        compare(outbox.databases[0].maintenance, outbox.runtime.meters)


def compare(maintenance: LifecycleMaintenance, meters: Meters = _NO_METERS) -> None:
    """Raise an alarm if the clock is skewed, logging at most once an hour. Skipped if the database is unavailable."""
    before = datetime.now(UTC)
    try:
        server = maintenance.now()
    except OutboxError as error:
        _logger.info("the clock was not compared with the database's: %s", error)
        return
    after = datetime.now(UTC)
    expiry = settings.limits.tick_expiry
    # The server read its clock between `before` and `after`, so latency cannot be mistaken for skew.
    for direction, skew, consequence in (
        ("ahead of", before - server, "this process discards the messages it receives"),
        ("behind", server - after, "other workers discard the messages that this process sends"),
    ):
        if skew <= TOLERATED_SHARE * expiry:
            continue
        meters.alarm(Alarm.CLOCK_OFF, socket.gethostname(), f"{skew.total_seconds():.0f} s {direction}")
        if _alarms.is_time(direction, time.monotonic()):
            _logger.error(
                "this process's clock is %.0f s %s the database's: %s that much too early, and all of them once the"
                " skew reaches TICK_EXPIRY (%s); correct the clock, no restart is needed (discarded here so far: %d)",
                skew.total_seconds(),
                direction,
                consequence,
                duration_text(expiry),
                _discarded,
            )
