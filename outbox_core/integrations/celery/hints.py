"""Hints as Celery messages. They are published with kombu, so an application needs no Celery app to send them."""

from __future__ import annotations

import atexit
import logging
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any

# Not left to the sender thread, because a fork during the import would deadlock the child.
import kombu.transport.redis  # noqa: F401
from kombu.connection import Connection
from kombu.utils.uuid import uuid

from outbox_core.domain.errors import UnreachableError
from outbox_core.domain.queues import broker_queue
from outbox_core.integrations.celery.broker import connection_settings, consumed_queues, waiting_in
from outbox_core.integrations.celery.deferred import DeferredHints
from outbox_core.integrations.celery.sender import FLUSH_S, TASKS, TURN, BackgroundSender, close_quietly
from outbox_core.ports.slots import AnyLane, Lane

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.pruning import Pass

QUEUES = {
    "outbox.drain_tenant": "drain",
    TURN: "effects",
    TASKS: "effects",
    "outbox.run_slice": "effects",
    "outbox.poll_consumer": "lifecycle",
    "outbox.wake_consumers": "lifecycle",
    "outbox.prune_more": "lifecycle",
}
SHORT_TIMEOUTS = {"socket_timeout": 0.25, "socket_connect_timeout": 0.25, "max_retries": 1, "interval_start": 0}
"""Transport options for the hints' own connection. The application's connection may block for minutes."""

_AMQP_TIMEOUTS = {"read_timeout": 2, "write_timeout": 2, "max_retries": 1, "interval_start": 0}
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
        lambda task, queue: queue or QUEUES[task],
        expires_s,
    )


def connection_of(app: Any) -> Any:
    """Return a new connection to a Celery app's broker, with short timeouts."""
    if str(app.conf.broker_write_url).startswith(("redis", "sentinel")):
        return app.connection_for_write(transport_options=SHORT_TIMEOUTS)
    return app.connection_for_write(connect_timeout=2, transport_options=_AMQP_TIMEOUTS)


class BrokerHints:
    """Implements ports.hints.Hints with Celery messages that carry only ids.

    `queue_of` maps a message's task name and the queue of its work ("" for the default) to a broker queue.
    """

    def __init__(
        self,
        connect: Callable[[], Any],
        queue_of: Callable[[str, str], str],
        expires_s: float | None,
        serializer: Callable[[], str] = lambda: "json",
    ) -> None:
        self._producer: Callable[[], _Producer] = lambda: _Producer(connect, queue_of, expires_s, serializer())
        self._queue_of = queue_of
        self.app: Any = None
        self._deferred = DeferredHints()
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

    def tasks(self, tenant_id: str, queue: str, token: str | None, seconds: float) -> bool:
        """See the port."""
        send = partial(self._background.offer, TASKS, {"tenant": tenant_id, "token": token, "queue": queue})
        if not seconds:
            return send()
        self._deferred.after(seconds, (tenant_id, queue), send)
        return True

    def when(self, ready: Callable[[], bool], send: Callable[[], object]) -> None:
        """See the port."""
        self._deferred.when(ready, send)

    def prune(self) -> None:
        """Request pruning. It runs only when due, however many workers ask."""
        self._background.offer("outbox.prune", {})

    def waiting(self, lane: AnyLane) -> int:
        """See the port. Uses a temporary connection, because it is called only once per tick."""
        producer = self._producer()
        try:
            return producer.waiting(_TASKS[lane], "") if isinstance(lane, Lane) else producer.waiting(TASKS, lane.queue)
        except Exception as error:  # noqa: BLE001 - the dispatch that follows handles broker errors
            _logger.info("could not read the broker's queue length: %s", type(error).__name__)
            return 0
        finally:
            close_quietly(producer)

    def prune_more(self, position: Pass) -> bool:
        """See the port."""
        return self._background.offer("outbox.prune_more", position._asdict())

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """See the port. Returns nothing if the workers cannot be asked."""
        with suppress(UnreachableError):
            return self.without_workers(queues) or []
        return []

    def without_workers(self, queues: Sequence[str], *, own: bool = False) -> list[str] | None:
        """Return the queues that no worker of `app` consumes, with those of the outbox's `own` messages.

        Returns None without remote control. Raises UnreachableError.
        """
        try:
            consumed = consumed_queues(self.app)
        except Exception as error:  # Each transport has its own errors.
            raise UnreachableError(f"the broker cannot be reached: {type(error).__name__}: {error}") from error
        needed = {self._queue_of(TASKS, queue): queue for queue in queues}
        for name in (self._queue_of(task, "") for task in (*QUEUES, "outbox.sweep_tick") if own):
            needed[name] = name.removesuffix(".outbox-ticks").removesuffix(".outbox")
        return None if consumed is None else sorted({needed[name] for name in needed.keys() - consumed})

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """See the port."""
        return self._background.offer("outbox.poll_consumer", {"tenant": tenant_id, "consumer": consumer_id})

    def wake(self, tenant_id: str) -> bool:
        """See the port."""
        return self._background.offer("outbox.wake_consumers", {"tenant": tenant_id})

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait for every hint to be sent or dropped before the process exits. Best effort."""
        self._deferred.send_ready()
        return self._background.flush(timeout_s)


class _Producer:
    """Implements Sender with version 2 of Celery's message protocol."""

    def __init__(
        self, connect: Callable[[], Any], queue_of: Callable[[str, str], str], expires_s: float | None, serializer: str
    ) -> None:
        self._serializer = serializer
        self._connection = connect()
        self._queue_of = cache(lambda task, queue: queue_of(task, broker_queue(queue)))
        self._expires_s = expires_s
        self._producer = self._connection.Producer(auto_declare=False)

    def send(self, task: str, arguments: Mapping[str, object]) -> None:
        """See Sender. Nothing is declared: the queue is addressed by its name, which survives an emptied broker."""
        expires = self._expires_s and (datetime.now(UTC) + timedelta(seconds=self._expires_s)).isoformat()
        self._producer.publish(
            [[], arguments, {}],
            headers={"lang": "py", "task": task, "id": uuid(), "expires": expires},
            serializer=self._serializer,
            routing_key=self._queue_of(task, str(arguments.get("queue", ""))),
            expiration=self._expires_s,
            retry=True,  # The broker may have closed an idle connection.
            retry_policy={"max_retries": 1, "interval_start": 0, "interval_step": 0.2, "interval_max": 0.2},
        )

    def waiting(self, task: str, queue: str) -> int:
        """Return how many messages wait in the queue of this task, within a bounded time, or raise."""
        return waiting_in(self._producer, self._queue_of(task, queue))

    def close(self) -> None:
        """See Sender."""
        self._connection.release()
