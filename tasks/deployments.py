"""Detect workers of another deployment on the same Redis database: each side would consume the other's hints."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import closing, suppress
from datetime import timedelta
from typing import Any

from kombu.exceptions import KombuError
from redis import RedisError

from outbox_core.api import Outbox
from outbox_core.domain.errors import OutboxError
from outbox_core.domain.throttle import LogThrottle
from outbox_core.ports.telemetry import Alarm
from tasks.app import app, settings

_KEY = "outbox:deployments"
_EXPIRY_S = 180
_checks = LogThrottle(timedelta(minutes=1))
_logger = logging.getLogger("outbox.broker")


def check_in_background() -> None:
    """Announce this deployment and report any other, at most once a minute."""
    if _checks.is_time(_KEY, time.monotonic()):
        with suppress(RuntimeError):  # No thread can be started; the next check tries again.
            threading.Thread(target=_check, name="outbox-deployments", daemon=True).start()


def _check() -> None:
    try:
        # Short-lived connections, because this process may fork.
        with (
            closing(Outbox.from_settings(settings)) as outbox,
            app.connection_for_write(transport_options={"max_retries": 1}) as connection,
        ):
            if connection.transport.driver_type != "redis" or not (own := outbox.databases[0].maintenance.identity()):
                return
            for other in _announce(connection.default_channel.client, own):
                outbox.runtime.meters.alarm(Alarm.SHARED_BROKER, other, "its workers use the same broker database")
                _logger.error(
                    "workers of the MongoDB databases %r and %r share one Redis database and consume each other's "
                    "hints, which delays work; give each deployment its own database number in OUTBOX_BROKER_URL",
                    own,
                    other,
                )
    except (OutboxError, RedisError, KombuError, OSError) as error:
        _logger.info("could not check the broker for other deployments: %s", type(error).__name__)


def _announce(client: Any, own: str) -> list[str]:  # noqa: ANN401 - kombu's Redis client
    """Record this deployment and return the others seen recently, by the broker's clock."""
    now, _ = client.time()
    client.zadd(_KEY, {own: now})
    client.zremrangebyscore(_KEY, 0, now - _EXPIRY_S)
    return sorted({name.decode(errors="replace")[:100] for name in client.zrange(_KEY, 0, 10)} - {own})
