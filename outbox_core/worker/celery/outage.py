"""Keep a worker's pool working while its consumer connects to the broker and sets up its queues.

Celery runs no event loop meanwhile, and so neither reads the prefork pool's results nor applies its time limits.
"""

from __future__ import annotations

import logging
import math
import time
from concurrent.futures import wait
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.worker import state

from outbox_core.common.background import in_background
from outbox_core.worker.celery.internals.consumer import recording_repeated, wrap_consumer_start

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from outbox_core.worker.celery.feeder import PoolFeeder

_logger = logging.getLogger("outbox.dispatcher")

_CHECK_S = 0.1
_USUAL_START_S = 3.0
"""Celery's steps usually take about a second, which Mingle spends waiting for other workers."""

_RECONNECT_GAP_S = 2.0
"""The least time between two connections. A broker that accepts them and then refuses a write ends each at once."""


class ConsumerStart:
    """Starts Celery's own steps in a thread, with their own retries and errors, while this one runs the event loop.

    A worker's first start calls `start_dispatcher` only if it is slow. Otherwise, all steps start before any task.
    """

    def __init__(self, feeder: PoolFeeder, start_dispatcher: Callable[[], None]) -> None:
        self._feeder = feeder
        self._consumer = feeder.consumer
        self._start_dispatcher = start_dispatcher
        self._dispatch_at = time.monotonic() + _USUAL_START_S
        self._is_looping = False
        self._restart_count = -1
        self._connecting_at = -math.inf
        self._repeating: list[Any] = []
        if self._consumer.hub is not None or self._consumer.pool.is_green:
            wrap_consumer_start(self._consumer, self._start_step, self._run_loop)

    def _start_step(self, start: Callable[[Any], None], consumer: Any) -> None:
        if self._is_looping:  # Remote control is started again by a timer.
            start(consumer)
            return
        started = in_background("connecting to the broker", partial(self._start_in_turn, start))
        self._is_looping = True
        try:
            self._wait_for(started)
        finally:
            self._is_looping = False
            self._keep_timers()
        started.result()
        state.maybe_shutdown()

    def _start_in_turn(self, start: Callable[[Any], None]) -> None:
        """Start a step. The first step of a connection waits for the gap, while the event loop runs."""
        if self._restart_count != self._consumer.restart_count:
            self._restart_count = self._consumer.restart_count
            time.sleep(max(self._connecting_at + _RECONNECT_GAP_S - time.monotonic(), 0))
            self._connecting_at = time.monotonic()
        start(self._consumer)

    def _wait_for(self, started: Future[None]) -> None:
        """A shutdown lets a step finish unless it is slow, because both would use the same connection."""
        slow_at = time.monotonic() + _USUAL_START_S
        while not started.done():
            if time.monotonic() > slow_at:
                state.maybe_shutdown()
            is_late = time.monotonic() > self._dispatch_at
            if is_late:
                self._start_dispatcher()
            if is_late and self._consumer.hub is not None:
                self._run_one_turn(self._consumer.hub)
            else:
                wait([started], _CHECK_S)

    def _run_one_turn(self, hub: Any) -> None:
        if not self._repeating:
            with recording_repeated(hub.timer, self._repeating):
                self._consumer.controller.register_with_event_loop(hub)
                self._feeder.register(hub)
                hub.call_repeatedly(_CHECK_S, lambda: None)  # It ends the loop's wait.
        try:
            next(hub.create_loop(), None)
        except (*self._consumer.connection_errors, *self._consumer.channel_errors) as error:
            # Callbacks of the lost connection may remain.
            _logger.debug("the event loop continues after %r", error)

    def _run_loop(self, loop: Callable[..., None], *args: Any) -> None:
        """Call Celery's `loop`, which registers the pool again."""
        while self._repeating:
            self._repeating.pop().cancel()
        self._is_looping = True
        try:
            loop(*args)
        finally:
            self._is_looping = False

    def _keep_timers(self) -> None:
        """The time limits that were started meanwhile must outlive the new connection."""
        if (hub := self._consumer.hub) is not None:
            self._consumer.timer_entries_before_start = {scheduled.entry for scheduled in hub.timer.queue}
