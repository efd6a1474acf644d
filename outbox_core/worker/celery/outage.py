"""Keep a worker's event loop running while it reconnects to the broker.

Celery stops the loop meanwhile, and with it the prefork pool's results and time limits.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from celery.worker import state

from outbox_core.common.background import in_background

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.worker.celery.feeder import PoolFeeder

_logger = logging.getLogger("outbox.dispatcher")

_CHECK_S = 0.1


def connect_while_serving(feeder: PoolFeeder, connect: Callable[[], Any]) -> Any:
    """Call Celery's `connect`, with its own retries and errors, in a thread. Run the event loop until it returns."""
    consumer = feeder.consumer
    hub = feeder.consumer.hub
    connected = in_background("connecting to the broker", connect)
    earlier = _timers(hub)
    consumer.controller.register_with_event_loop(hub)
    feeder.register(hub)
    hub.call_repeatedly(_CHECK_S, connected.done)
    repeating = {entry.fun for entry in _timers(hub) - earlier}
    try:
        _serve(hub, consumer.connection_errors, connected.done)
    finally:
        # Celery registers the pool again. The time limits that were started meanwhile must outlive that connection.
        for entry in _timers(hub):
            if entry.fun in repeating:
                entry.cancel()
        consumer.timer_entries_before_start = _timers(hub)
    return connected.result()


def _serve(hub: Any, connection_errors: tuple[type[Exception], ...], is_done: Callable[[], bool]) -> None:
    errors: tuple[type[Exception], ...] = (StopIteration, *connection_errors)
    loop = hub.create_loop()
    while not is_done():
        state.maybe_shutdown()
        try:
            next(loop)
        except errors as error:  # Callbacks of the lost connection may remain.
            _logger.debug("the event loop is restarted after %r", error)
            loop = hub.create_loop()


def _timers(hub: Any) -> set[Any]:
    return {scheduled.entry for scheduled in hub.timer.queue}
