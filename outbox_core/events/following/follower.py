"""One `follow_events` block's functions, and the events that wait for them."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
import time
from collections import deque
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.user_code import catchable, log_failure, require_finished
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import acting_for
from outbox_core.events.model import event_argument
from outbox_core.events.subscriptions import Subscription, mismatch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.events.model import Event
    from outbox_core.events.subscriptions import Match

MAX_WAITING_EVENTS = 20_000
MAX_WAITING_BYTES = 64 * 1024 * 1024
_WARNING_INTERVAL_S = 60.0

_log = logging.getLogger("outbox.follow")


class FollowedEvent(dict[str, Any]):
    """The argument of a `follow_events` handler: the dict that a subscribed task gets, with a `tenant` attribute."""

    tenant: str
    """The tenant of the event."""


@dataclass(frozen=True, slots=True)
class Interest:
    """The arguments of `follow_events`."""

    match: Match
    handler: Callable[[FollowedEvent], object]
    tenant_id: str | None
    """The only tenant to follow, or None for all."""

    on_gap: Callable[[], object] | None


class _Delivery(NamedTuple):
    event: Event
    size: int


class _Gap:
    """Stands for a call of `on_gap`. It keeps its place, so that no older event is applied to a cleared cache."""

    size = 0


_GAP = _Gap()


class Follower:
    """A bounded queue in front of a handler. Any thread may add to it, and `wake` is then called with the follower."""

    def __init__(self, interest: Interest, wake: Callable[[Follower], None]) -> None:
        self.interest = interest
        self.on_failure: Callable[[BaseException], None] = lambda _error: None
        self._wake = wake
        self._subscription = Subscription(tenant_id=ALL_TENANTS, sub_id="follow", bot_id="follow", match=interest.match)
        self._name = getattr(interest.handler, "__qualname__", type(interest.handler).__name__)
        self._waiting: deque[_Delivery | _Gap] = deque()
        self._waiting_bytes = 0
        self._lock = threading.Lock()
        self._calling = threading.RLock()
        self._is_closed = False
        self._has_failed_gap = False
        self._warned_at = -math.inf

    def follows(self, tenant_id: str) -> bool:
        """Return whether the tenant's events concern this follower."""
        return self.interest.tenant_id in {None, tenant_id}

    def offer(self, event: Event, size: int) -> None:
        """Queue an event if it matches."""
        attributes = event.attributes
        if attributes.observational or attributes.machine_caused:  # These start no tasks, but a cache needs them.
            attributes = replace(attributes, run_id="", reason="")
        if mismatch(self._subscription, attributes) is not None:
            return
        if event.erased:
            self.note_gap(f"event {event.event_id} has been erased")
            return
        with self._lock:
            is_full = len(self._waiting) >= MAX_WAITING_EVENTS or self._waiting_bytes >= MAX_WAITING_BYTES
            if is_full:
                self._waiting.clear()
                self._waiting_bytes = 0
        if is_full:
            self.note_gap("its handler is too slow, so the events that waited for it were dropped")
        self._add(_Delivery(event, size))

    def note_gap(self, reason: str) -> None:
        """Queue a call of `on_gap`, and log the reason at most once a minute."""
        now = time.monotonic()
        if now - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = now
            _log.warning("follower %s may be out of date: %s", self._name, reason)
        self.queue_gap()

    def queue_gap(self) -> None:
        """Queue a call of `on_gap`, unless one is last in the queue."""
        self._add(_GAP)

    def repeat_failed_gap(self) -> None:
        """Queue a call of `on_gap` if the last one raised an exception."""
        if self._has_failed_gap:
            self.queue_gap()

    def _add(self, item: _Delivery | _Gap) -> None:
        with self._lock:
            was_empty = not self._waiting
            if was_empty or self._waiting[-1] is not item:
                self._waiting.append(item)
                self._waiting_bytes += item.size
        if was_empty:
            self._wake(self)

    def _take(self) -> _Delivery | _Gap | None:
        with self._lock:
            if self._is_closed or not self._waiting:
                return None
            item = self._waiting.popleft()
            self._waiting_bytes -= item.size
            return item

    def deliver(self) -> None:
        """Make the waiting calls in this thread."""
        with self._calling:
            while item := self._take():
                with self._handling(item):
                    require_finished(self._call(item), "a follower's function")

    async def deliver_next(self) -> bool:
        """Make the next call in this event loop, and return whether there was one."""
        item = self._take()
        if item is None:
            return False
        with self._handling(item):
            result = self._call(item)
            if inspect.isawaitable(result):
                await result
        return True

    def _call(self, item: _Delivery | _Gap) -> object:
        if isinstance(item, _Gap):
            self._has_failed_gap = False
            on_gap = self.interest.on_gap
            return None if on_gap is None else on_gap()
        argument = FollowedEvent(event_argument(item.event))
        argument.tenant = item.event.tenant_id
        return self.interest.handler(argument)

    @contextmanager
    def _handling(self, item: _Delivery | _Gap) -> Iterator[None]:
        """Set the tenant for a call, and arrange a call of `on_gap` if it raises."""
        tenant_id = self.interest.tenant_id if isinstance(item, _Gap) else item.event.tenant_id
        try:
            with acting_for(tenant_id or DEFAULT_TENANT):
                yield
        except catchable(BaseException) as error:
            if _is_interruption(error):
                raise
            self.on_failure(error)
            if isinstance(item, _Gap):
                self._has_failed_gap = True
                log_failure(_log, error, "on_gap of follower %s failed, and will be called again", self._name)
                return
            log_failure(_log, error, "follower %s failed at event %s", self._name, item.event.event_id)
            with self._lock:
                self._waiting.appendleft(_GAP)

    def close(self) -> None:
        """Wait for a synchronous call that is in progress. No other call follows."""
        self._is_closed = True
        with self._calling:
            pass


def _is_interruption(error: BaseException) -> bool:
    """Return whether the caller is being stopped. A handler that awaits a cancelled task has only failed."""
    if isinstance(error, asyncio.CancelledError):
        with suppress(RuntimeError):  # This thread has no event loop.
            task = asyncio.current_task()
            return task is not None and task.cancelling() > 0
    is_main_thread = threading.current_thread() is threading.main_thread()
    return is_main_thread and isinstance(error, KeyboardInterrupt | SystemExit | GeneratorExit)
