"""Follow a tenant's lifecycle stream from a cursor in memory, as a cache in each of many processes must."""

from __future__ import annotations

import logging
import os
import threading
import time
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.after_fork import resume_in_child
from outbox_core.common.background import OutboxThread
from outbox_core.common.system import SystemClock
from outbox_core.common.user_code import log_failure, require_finished, require_synchronous
from outbox_core.engine.run.running import acting_for
from outbox_core.errors import OutboxError
from outbox_core.observers.events import LifecycleEvent
from outbox_core.observers.observers import Observation, Reconciliation, observing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.observers.runtime import ObserverRuntime
    from outbox_core.observers.store.protocols import LifecycleStore

    Watch = Callable[[Callable[[str | None], object]], Callable[[], None]]

_NAME = "follower"
_FIRST_RETRY_S = 0.25
_RESUME_RETRY_S = 5.0
_log = logging.getLogger("outbox.lifecycle")
_open: set[FollowBlock] = set()


class Follower:
    """The cursor of an `outbox.follow` block. It writes nothing. `due_at` is the monotonic time of its next read."""

    def __init__(
        self,
        store: Callable[[], LifecycleStore],
        runtime: ObserverRuntime,
        observe: Callable[[Observation], object],
        reconcile: Callable[[Reconciliation], object],
    ) -> None:
        require_synchronous(observe, "observe")
        require_synchronous(reconcile, "reconcile")
        self.tenant_id = store().tenant_id
        self.due_at = 0.0
        self._store = store
        self._runtime = runtime
        self._observe = observe
        self._reconcile = reconcile
        self._cursor = 0
        self._why = "it has started"
        self._retry_s = 0.0
        self._is_closed = False
        self._calling = threading.RLock()

    def reconcile(self) -> None:
        """Rebuild the state. The head is read first, so concurrent changes are delivered afterwards."""
        store = self._store()
        head = store.stream.head()
        current = Reconciliation(tenant=self.tenant_id, consumer_id=_NAME, why=self._why, cards=store.entities.live())
        with observing(_NAME), acting_for(self.tenant_id):
            require_finished(self._reconcile(current), "reconcile")
        self._cursor = head
        self._why = ""

    def step(self) -> bool:
        """Deliver one page, and return whether more can be done at once. Errors are logged."""
        poll_s = self._runtime.limits.consumer_poll.total_seconds()
        with self._calling:
            self.due_at = time.monotonic() + poll_s  # First, so that a notice during the read is not lost.
            try:
                more = not self._is_closed and self._deliver()
            except BaseException as error:  # noqa: BLE001 - user code may raise anything, and others need this thread
                self._report(error)
                self.due_at = time.monotonic() + self._retry_s
                more = not self._retry_s
                self._retry_s = min(poll_s, 2 * self._retry_s or _FIRST_RETRY_S)
                return more
            self._retry_s = 0.0
            if more:
                self.due_at = 0.0
            return more

    def _report(self, error: BaseException) -> None:
        if isinstance(error, OutboxError):
            _log.warning("tenant %s: a follower will try again: %s", self.tenant_id, error)
        else:
            log_failure(_log, error, "tenant %s: a follower has failed, and will reconcile", self.tenant_id)

    def _deliver(self) -> bool:
        if self._why:
            self.reconcile()
        store = self._store()
        limit = self._runtime.limits.observe_batch
        page = store.stream.read_after(self._cursor, limit)
        events = [entry for entry in page.entries if isinstance(entry, LifecycleEvent)]
        if page.head < self._cursor or not page.is_complete(self._cursor, limit) or len(events) < len(page.entries):
            self._why = f"events after {self._cursor} are gone or cannot be read"
            return True
        superseded = store.entities.superseded(events) if events else ()
        for event in events:
            if event.sequence not in superseded and not self._is_closed:
                self._call(event)
            self._cursor = event.sequence
        return self._cursor < page.head

    def _call(self, event: LifecycleEvent) -> None:
        own = event.writer_process_id == self._runtime.writer
        self._why = f"observe raised an exception at event {event.sequence}"
        with observing(_NAME), acting_for(self.tenant_id):
            require_finished(self._observe(Observation(event=event, consumer_id=_NAME, own=own, attempt=1)), "observe")
        self._why = ""

    def close(self) -> None:
        """Wait for a call that is in progress. No other follows."""
        self._is_closed = True
        with self._calling:
            pass


class Followers:
    """A process's followers. They share one thread and one listener, which run while there are any."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        self._pid = os.getpid()
        self._followers: list[Follower] = []
        self._changed = threading.Condition()
        self._is_running = False

    def add(self, follower: Follower) -> None:
        """Deliver to a follower in the shared thread."""
        with self._changed:
            if not self._is_running:
                stop_watching = self._watch(self._wake)
                OutboxThread(target=self._run, args=(stop_watching,), name="outbox-followers", daemon=True).start()
                self._is_running = True
            self._followers.append(follower)
            self._changed.notify()

    def remove(self, follower: Follower) -> None:
        """Close a follower. It may have been removed already."""
        follower.close()
        with self._changed:
            self._followers = [one for one in self._followers if one is not follower]
            self._changed.notify()

    def catch_up(self) -> None:
        """Deliver what is stored, in this thread."""
        for follower in list(self._followers):
            while follower.step():
                pass

    def _wake(self, tenant_id: str | None) -> None:
        if self._pid != os.getpid():  # A forked child inherits this listener, and perhaps its lock while it is held.
            return
        with self._changed:
            for follower in self._followers:
                if tenant_id in (None, follower.tenant_id):
                    follower.due_at = 0.0
            self._changed.notify()

    def _run(self, stop_watching: Callable[[], None]) -> None:
        while follower := self._next():
            follower.step()
        stop_watching()

    def _next(self) -> Follower | None:
        """Wait until one is due. Those that were woken come before periodic reads, and take turns."""
        with self._changed:
            while self._followers:
                follower = min(self._followers, key=lambda one: one.due_at)
                wait_s = follower.due_at - time.monotonic()
                if wait_s <= 0:
                    self._followers.remove(follower)
                    self._followers.append(follower)
                    return follower
                self._changed.wait(wait_s)
            self._is_running = False
            return None


class FollowBlock:
    """An `outbox.follow` block. It continues in a forked child, which has a copy of the cache that it maintains."""

    def __init__(self, followers: Callable[[], Followers], new_follower: Callable[[], Follower]) -> None:
        self._find_followers = followers
        self._new_follower = new_follower
        self._follower = new_follower()
        self._remove: Callable[[], None] | None = None

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Reconcile in this thread, and then deliver in the shared one until the block ends."""
        self._follower.reconcile()
        self._add(self._follower)
        _open.add(self)
        try:
            yield
        finally:
            self._close()

    def resume_after_fork(self) -> None:
        """Replace the parent's follower, whose locks may be held for ever. The new one reconciles first."""
        self._remove = None
        resume_in_child(self._resume)

    def _resume(self) -> None:
        while self in _open and self._remove is None:
            try:
                self._add(self._new_follower())
            except OutboxError as error:
                _log.warning("tenant %s: a follower will try again: %s", self._follower.tenant_id, error)
                SystemClock().sleep(_RESUME_RETRY_S)
        if self not in _open:
            self._close()

    def _add(self, follower: Follower) -> None:
        followers = self._find_followers()
        followers.add(follower)
        self._remove = partial(followers.remove, follower)

    def _close(self) -> None:
        _open.discard(self)
        if self._remove is not None:
            self._remove()


def _resume_after_fork() -> None:
    for block in list(_open):
        block.resume_after_fork()


os.register_at_fork(after_in_child=_resume_after_fork)
