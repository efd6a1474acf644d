"""Renew a consumer's lease during a poll, keep it between polls, and recognize one that a crash has left."""

from __future__ import annotations

import logging
import threading
import time
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.stacks import Stack, Streak
from outbox_core.common.system import Heartbeat
from outbox_core.errors import OutboxError
from outbox_core.observers.consumers import IDLE_SUFFIX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.observers.consumers import ConsumerSnapshot, Lease
    from outbox_core.observers.runtime import ObserverRuntime
    from outbox_core.observers.store.protocols import ConsumerStore, LifecycleStore

_log = logging.getLogger("outbox.lifecycle")


def owner_name(runtime: ObserverRuntime) -> str:
    """The thread id excludes other threads, and lets this thread retake a lease that it failed to release."""
    return f"{runtime.worker}:{threading.get_native_id()}"


def follows_crash(before: ConsumerSnapshot, lease: Lease) -> bool:
    """Return whether a lease has replaced one that expired during another owner's poll."""
    last = before.consumer
    if last is None or last.lease_until is None or last.lease_until > before.now or lease.fence != last.fence + 1:
        return False
    return last.lease_owner != lease.consumer.lease_owner and not last.lease_owner.endswith(IDLE_SUFFIX)


class KeptLease:
    """The lease of a running `LifecycleConsumer` between its polls, which makes any other a standby."""

    def __init__(self, consumer_id: str, duration: timedelta) -> None:
        self._consumer_id = consumer_id
        self._duration = duration
        self._thread = threading.current_thread()
        self._held: tuple[ConsumerStore, Lease] | None = None
        self._sent_at = 0.0

    @property
    def is_own_thread(self) -> bool:
        """Whether the caller is the thread that keeps it."""
        return threading.current_thread() is self._thread

    @property
    def is_held(self) -> bool:
        """Whether it was taken, and is not known to be lost."""
        return self._held is not None

    def take(self, store: LifecycleStore, runtime: ObserverRuntime) -> bool:
        """Take the lease unless another process has it. Raises TransientError."""
        self._held = None
        self._sent_at = time.monotonic()
        if lease := store.consumers.lease(self._consumer_id, owner_name(runtime) + IDLE_SUFFIX, self._duration):
            self._held = (store.consumers, lease)
        return self.is_held

    def renew_in_s(self) -> float:
        """Return the seconds until `renew` is due."""
        return max(0.0, self._sent_at + self._duration.total_seconds() / 3 - time.monotonic())

    def renew(self) -> bool:
        """Renew the lease. After False, the next poll takes it again if it can."""
        held, self._held = self._held, None
        self._sent_at = time.monotonic()
        with suppress(OutboxError):
            if held is not None and held[0].renew(held[1], self._duration):
                self._held = held
        return self.is_held

    def release(self) -> None:
        """Let a standby take over. If this fails, the lease expires."""
        if self._held is not None:
            consumers, lease = self._held
            with suppress(OutboxError):
                consumers.release(lease, idle=False, delay=timedelta(0))


class ConsumerHeartbeat(Heartbeat):
    """A context manager that renews a lease every third of its duration, until a `call_deadline` has passed.

    It also leaves out the renewals while the poll is blocked in a log call, which has no time limit.
    `_held_until` is the monotonic time until which the lease is known to be held. No work starts after it.
    """

    def __init__(self, store: LifecycleStore, runtime: ObserverRuntime, lease: Lease, sent_at: float) -> None:
        self._store = store
        self._runtime = runtime
        self._lease = lease
        self._duration = runtime.limits.consumer_lease
        self._lock = threading.Lock()
        self._held_until = sent_at + self._duration.total_seconds()
        self.call_deadline: float | None = None
        self._suspended = False
        self._poll_stack = Stack()
        super().__init__("outbox-lease-heart")

    @property
    def holds(self) -> bool:
        """Whether the lease is known to be held."""
        return self._runtime.clock.monotonic() < self._held_until

    @contextmanager
    def quiet(self, duration: timedelta) -> Iterator[bool]:
        """Renew once for `duration`, then suspend renewals, which would abort the acknowledging transaction.

        Yields whether the lease was still held.
        """
        # Taking the lock waits for any renewal in progress.
        with self._lock:
            self._suspended = True
        try:
            yield self._renew(duration)
        finally:
            self._suspended = False

    def _beat(self) -> None:
        clock = self._runtime.clock
        period = self._duration.total_seconds() / 3
        renew_at = clock.monotonic() + period
        log_calls = Streak()
        while not self._stopped_within(renew_at - clock.monotonic()):
            now = clock.monotonic()
            if now < renew_at:
                continue
            renew_at = now + period
            if log_calls.note(self._poll_stack.log_write()):
                continue
            try:
                with self._lock:
                    deadline = self.call_deadline
                    if not self._suspended and (deadline is None or now < deadline):
                        self._renew(self._duration)
            except Exception:  # noqa: BLE001 - the heartbeat must survive a failed renewal
                # If renewals keep failing, the lease expires.
                _log.exception("tenant %s: a lease could not be renewed", self._store.tenant_id)

    def _renew(self, duration: timedelta) -> bool:
        sent_at = self._runtime.clock.monotonic()
        held = self._store.consumers.renew(self._lease, duration)
        # A rejected renewal means that the lease was taken over or revoked, so no more work may start.
        self._held_until = max(self._held_until, sent_at + duration.total_seconds()) if held else float("-inf")
        return held
