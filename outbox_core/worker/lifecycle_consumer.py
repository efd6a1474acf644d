"""Run a consumer in any process, in a background thread or by manual polling."""

from __future__ import annotations

import logging
import threading
from datetime import timedelta
from typing import TYPE_CHECKING, Self

from outbox_core.common.background import OutboxThread
from outbox_core.common.ids import Id, as_id
from outbox_core.errors import ConfigurationError, OutboxError
from outbox_core.observers.consumers import Poll, PollReport
from outbox_core.observers.leases import KeptLease
from outbox_core.observers.observers import Observer, observers
from outbox_core.observers.poll import observe_lifecycle

if TYPE_CHECKING:
    from outbox_core.outbox import Outbox

_NO_DELAY = timedelta(0)
_NOTHING_TO_DO = frozenset({Poll.IDLE, Poll.PAUSED, Poll.STOPPED, Poll.RETIRED, Poll.UNREGISTERED})
_log = logging.getLogger("outbox.lifecycle")


class LifecycleConsumer:
    """Observes one tenant's lifecycle stream in this process.

    `observer` is an `Observer`, or the consumer id of one registered with `@observer`. A new consumer is registered
    with the observer's `start`; a retired one stays retired. Use the object as a context manager, call `start` and
    `stop`, call `run` in your own thread, or call `poll_once`. While it runs, it keeps its lease, so another process
    with the same consumer is a standby.
    """

    def __init__(self, outbox: Outbox, tenant: Id, observer: Observer | str) -> None:
        """Set up the consumer without any I/O. Raises ConfigurationError if the observer is not registered."""
        self._outbox = outbox
        self._tenant = as_id(tenant)
        self._observer = observer if isinstance(observer, Observer) else _registered(observer)
        self._changed = threading.Condition()
        self._stopping = False
        self._woken = False
        self._registered = False
        self._idle_polls = 0
        self._kept: KeptLease | None = None
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self.stop()

    @property
    def consumer_id(self) -> str:
        """The consumer's id."""
        return self._observer.consumer_id

    def register(self) -> None:
        """Register the consumer with its observer's `start` if it is new. A retired consumer stays retired."""
        consumers = self._outbox.consumers(self._tenant)
        if all(consumer.consumer_id != self.consumer_id for consumer in consumers.all()):
            consumers.register(self.consumer_id, start=self._observer.start, by=self.consumer_id)
        self._registered = True

    def poll_once(self) -> PollReport:
        """Poll for about a second in this thread. Raises TransientError, which is safe to retry."""
        self._outbox.require_schema(lifecycle=True)
        if not self._registered:
            self.register()
        store = self._outbox.lifecycle.tenant(self._tenant)
        kept = self._kept if self._kept and self._kept.is_own_thread else None
        report = observe_lifecycle(store, self._outbox.runtime, self._observer, kept)
        # A failover or a restore can lose the registration.
        self._registered = report.poll is not Poll.UNREGISTERED
        # Back off when idle or waiting for an operator, but not after errors or a busy lease (L15).
        self._idle_polls = self._idle_polls + 1 if report.poll in _NOTHING_TO_DO else 0
        return report

    def run(self) -> None:
        """Poll until another thread calls `stop`, then finish the current poll and return.

        Retries while the store is unavailable. Backs off while idle, but polls immediately when the store reports a
        change.
        """
        unsubscribe = self._outbox.watch_lifecycle(self._on_commit)
        self._kept = kept = KeptLease(self.consumer_id, self._outbox.settings.limits.consumer_lease)
        try:
            while not self._rest(kept, self._poll()):
                pass
        finally:
            self._kept = None
            kept.release()
            unsubscribe()

    def start(self) -> None:
        """Run in a background thread. Idempotent. A forked process must start its own thread."""
        if self._thread is None or not self._thread.is_alive():
            self._stopping = False
            self._thread = OutboxThread(target=self.run, name=f"outbox-{self.consumer_id}", daemon=True)
            self._thread.start()

    def stop(self) -> None:
        """Stop `run` and wait for the thread created by `start`. Idempotent."""
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join()
            self._thread = None

    def wake(self) -> None:
        """Make `run` poll now. This reduces latency and is never required for delivery."""
        with self._changed:
            self._woken = True
            self._changed.notify_all()

    def _on_commit(self, tenant_id: str | None) -> None:
        if tenant_id in (None, self._tenant):
            self.wake()

    def _poll(self) -> timedelta:
        """Poll and return the delay before the next poll."""
        limits = self._outbox.settings.limits
        try:
            report = self.poll_once()
        except OutboxError as error:
            _log.warning("tenant %s: consumer %s ended a poll early: %s", self._tenant, self.consumer_id, error)
            return limits.consumer_poll
        except Exception:  # noqa: BLE001 - otherwise the thread would die and delivery would stop silently
            _log.exception(
                "tenant %s: consumer %s ended a poll with an unexpected error", self._tenant, self.consumer_id
            )
            return limits.consumer_poll
        if report.more:
            return _NO_DELAY
        if report.wait is not None:
            return min(report.wait, limits.consumer_idle_cap)
        return limits.idle_delay(max(0, self._idle_polls - 1)) * self._outbox.runtime.entropy.jitter()

    def _rest(self, kept: KeptLease, duration: timedelta) -> bool:
        """Like `_wait`, renewing the lease meanwhile. Its loss ends the wait."""
        remaining_s = duration.total_seconds()
        while kept.is_held and (step_s := kept.renew_in_s()) <= remaining_s:
            with self._changed:
                is_woken = self._changed.wait_for(lambda: self._stopping or self._woken, step_s)
            if (is_woken and step_s) or not kept.renew():
                return self._wait(_NO_DELAY)
            remaining_s -= step_s
        return self._wait(timedelta(seconds=remaining_s))

    def _wait(self, duration: timedelta) -> bool:
        """Wait for `duration` or until woken. Return whether to stop."""
        with self._changed:
            self._changed.wait_for(lambda: self._stopping or self._woken, duration.total_seconds())
            self._woken = False
            return self._stopping


def _registered(consumer_id: str) -> Observer:
    found = observers.get(consumer_id)
    if found is None:
        raise ConfigurationError(f"no observer {consumer_id!r} is registered; import the module with its @observer")
    return found
