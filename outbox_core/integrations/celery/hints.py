"""Hints as Celery messages. They are published with kombu, so an application needs no Celery app to send them."""

from __future__ import annotations

import atexit
import json
import logging
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any

# Not left to the sender thread, because a fork during the import would deadlock the child.
import kombu.transport.redis  # noqa: F401
from kombu.connection import Connection
from kombu.utils.uuid import uuid

from outbox_core.integrations.celery.broker import connection_settings, waiting_in
from outbox_core.integrations.celery.sender import FLUSH_S, TURN, BackgroundSender, close_quietly
from outbox_core.ports.slots import Lane

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

QUEUES = {
    "outbox.drain_tenant": "drain",
    TURN: "effects",
    "outbox.run_slice": "effects",
    "outbox.poll_consumer": "lifecycle",
    "outbox.wake_consumers": "lifecycle",
}
SHORT_TIMEOUTS = {"socket_timeout": 0.25, "socket_connect_timeout": 0.25, "max_retries": 1, "interval_start": 0}
"""Transport options for the hints' own connection. The application's connection may block for minutes."""

_TASKS = {Lane.DRAIN: "outbox.drain_tenant", Lane.SLICE: "outbox.run_slice"}
_logger = logging.getLogger("tasks.hints")


@cache
def hints_to(url: str, expires_s: float) -> BrokerHints:
    """Return this process's sender for a broker URL, without connecting. Raises ConfigurationError for a bad option."""
    conf = connection_settings(url)
    url, tls = conf["broker_url"], conf.get("broker_use_ssl", False)
    options = conf["broker_transport_options"] | SHORT_TIMEOUTS
    return BrokerHints(
        lambda: Connection(url, ssl=tls, transport_options=options),  # type: ignore[no-untyped-call]
        QUEUES.__getitem__,
        expires_s,
    )


class BrokerHints:
    """Implements ports.hints.Hints with Celery messages that carry only ids."""

    def __init__(self, connect: Callable[[], Any], queue_of: Callable[[str], str], expires_s: float) -> None:
        self._producer = partial(_Producer, connect, queue_of, expires_s)
        self._background = BackgroundSender(self._producer)
        atexit.register(self._flush_at_exit)

    def _flush_at_exit(self) -> None:
        if not self.flush():
            _logger.warning("exiting with unsent hints, so work waits for ticks: the broker did not respond")

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """See the port."""
        return self._background.offer(_TASKS[Lane.DRAIN], {"tenant": tenant_id, "token": token})

    def turn(self, tenant_id: str, token: str | None = None) -> bool:
        """See the port."""
        return self._background.offer(TURN, {"tenant": tenant_id, "token": token})

    def turn_later(self, tenant_id: str, seconds: float) -> bool:
        """Request a turn after a short delay, so that a tenant that keeps appending is drained in larger batches."""
        return self._background.offer(TURN, {"tenant": tenant_id, "token": None}, seconds)

    def slice(self, tenant_id: str, token: str) -> bool:
        """See the port."""
        return self._background.offer(_TASKS[Lane.SLICE], {"tenant": tenant_id, "token": token})

    def waiting(self, lane: Lane) -> int:
        """See the port. Uses a temporary connection, because it is called only once per tick."""
        producer = self._producer()
        try:
            return producer.waiting(_TASKS[lane])
        except Exception as error:  # noqa: BLE001 - the dispatch that follows handles broker errors
            _logger.info("could not read the broker's queue length: %s", type(error).__name__)
            return 0
        finally:
            close_quietly(producer)

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """See the port."""
        return self._background.offer("outbox.poll_consumer", {"tenant": tenant_id, "consumer": consumer_id})

    def wake(self, tenant_id: str) -> bool:
        """See the port."""
        return self._background.offer("outbox.wake_consumers", {"tenant": tenant_id})

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait for every hint to be sent or dropped before the process exits. Best effort."""
        return self._background.flush(timeout_s)


class _Producer:
    """Implements Sender with version 2 of Celery's message protocol."""

    def __init__(self, connect: Callable[[], Any], queue_of: Callable[[str], str], expires_s: float) -> None:
        self._connection = connect()
        self._queue_of = cache(queue_of)
        self._expires_s = expires_s
        self._producer = self._connection.Producer(auto_declare=False)

    def send(self, task: str, arguments: Mapping[str, object]) -> None:
        """See Sender. Nothing is declared: the queue is addressed by its name, which survives an emptied broker."""
        expires = datetime.now(UTC) + timedelta(seconds=self._expires_s)  # noqa: TID251 - Celery uses local time
        self._producer.publish(
            json.dumps([[], arguments, {}]),
            headers={"lang": "py", "task": task, "id": uuid(), "expires": expires.isoformat()},
            content_type="application/json",
            content_encoding="utf-8",
            routing_key=self._queue_of(task),
            expiration=self._expires_s,
            retry=True,  # The broker may have closed an idle connection.
            retry_policy={"max_retries": 1, "interval_start": 0, "interval_step": 0.2, "interval_max": 0.2},
        )

    def waiting(self, task: str) -> int:
        """Return how many messages wait in the queue of this task, within a bounded time, or raise."""
        return waiting_in(self._producer, self._queue_of(task))

    def close(self) -> None:
        """See Sender."""
        self._connection.release()
