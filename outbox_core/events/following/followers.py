"""The followers of one process, with their reader and their timer."""

from __future__ import annotations

import itertools
import os
import threading
import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.errors import OutboxError
from outbox_core.events.following.reader import STALL_S, Audience, Reader
from outbox_core.events.following.shared_thread import SharedThread, start_thread
from outbox_core.events.following.unrelayed import UnrelayedCheck
from outbox_core.events.store.feed import MongoEventFeed

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.system import Clock
    from outbox_core.engine.store.store import Store
    from outbox_core.events.following.follower import Follower
    from outbox_core.events.following.unrelayed import WaitingRows

_TICK_S = 0.1
_TICKS_PER_POLL = 3
_TICKS_PER_CHECK = round(STALL_S / _TICK_S)
_BEHIND_S = 3.0
"""Followers are told when the reader has not reached the end of the logs for this long."""

_BEHIND = "MongoDB is slow, or events are published faster than they can be read"


class EventFollowers:
    """Threads run only while there are followers. If `is_manual`, there are none, and only `catch_up` delivers."""

    def __init__(
        self,
        store: Callable[[], Store],
        clock: Clock,
        in_sql: WaitingRows | None = None,
        *,
        is_manual: bool = False,
    ) -> None:
        """With `in_sql`, which reads the events that wait in PostgreSQL, it reports those that nothing relays."""
        waiting = (
            [lambda tenant_ids, limit: store().part(MongoEventFeed).staged(tenant_ids, limit), in_sql] if in_sql else []
        )
        self.is_manual = is_manual
        self._reader = Reader(store, clock)
        self._checks = [UnrelayedCheck(read, lambda: self._audience) for read in waiting]
        self._thread = SharedThread()
        self._audience = Audience(())
        self._synchronous: set[Follower] = set()
        self._reading = threading.Lock()
        self._membership = threading.Lock()
        """Never held during I/O, so that a block can end while MongoDB is down."""
        self._stopped = threading.Event()
        self._caught_up_at = 0.0
        self._why_behind = _BEHIND
        self._failure: BaseException | None = None

    def add(self, follower: Follower, *, is_synchronous: bool) -> None:
        """Give a follower the events that commit from now on. Raises TransientError."""
        if self.is_manual:
            follower.on_failure = self._note_failure
        with self._reading:
            audience = self._audience
            self._read_to_end(audience)  # Earlier events belong only to the other followers.
            self._reader.extend(audience, follower.interest.tenant_id)
            with self._membership:
                if not self._audience.followers and not self.is_manual:
                    self._start()
                self._audience = Audience([*self._audience.followers, follower])
                if is_synchronous:
                    self._synchronous.add(follower)

    def remove(self, follower: Follower) -> None:
        """End a follower's calls."""
        with self._membership:
            self._audience = Audience([one for one in self._audience.followers if one is not follower])
            self._synchronous.discard(follower)
            if not self._audience.followers:
                self._stopped.set()
                self._thread.stop()
        follower.close()
        if self._stopped.is_set():
            self._thread.wait_briefly()

    def deliver_soon(self, follower: Follower) -> None:
        """Make a synchronous follower's waiting calls in the shared thread."""
        if not self.is_manual:
            self._thread.submit(follower.deliver)

    def catch_up(self) -> None:
        """Read what is stored, and call the synchronous followers in this thread."""
        with self._reading:
            self._reader.compare_all()
            self._read_to_end(self._audience)
        for follower in self._audience.followers:
            follower.repeat_failed_gap()
            if follower in self._synchronous:
                follower.deliver()

    def _note_failure(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error

    def raise_if_failed(self) -> None:
        """If `is_manual`, raise the first exception that a follower's function has raised since the last call."""
        failure = self._failure
        if failure is not None:
            self._failure = None
            raise failure

    def _read_to_end(self, audience: Audience) -> None:
        if audience.followers:
            self._reader.poll(audience)
            while self._reader.read(audience):
                pass

    def _start(self) -> None:
        self._stopped = threading.Event()
        self._caught_up_at = time.monotonic()
        self._thread.start()
        start_thread(partial(self._keep_time, self._stopped, os.getpid()), "outbox-follow-timer")

    def _keep_time(self, stopped: threading.Event, pid: int) -> None:
        """This thread does no I/O and calls no handler, so it notices when either is slow."""
        for tick in itertools.count(1):
            if stopped.wait(_TICK_S) or os.getpid() != pid:  # A greenlet survives a fork.
                return
            if tick % _TICKS_PER_POLL == 0:
                self._thread.submit(self._read)
            if tick % _TICKS_PER_CHECK == 0:
                self._check()
            with suppress(RuntimeError):  # No thread can be started now.
                self._thread.replace_if_slow()

    def _check(self) -> None:
        for check in self._checks:
            self._thread.submit(check.run)
        for follower in self._audience.followers:
            follower.repeat_failed_gap()
        if time.monotonic() - self._caught_up_at >= _BEHIND_S:
            self._audience.note_gap_for_all(self._why_behind)

    def _read(self) -> None:
        with self._reading:
            audience = self._audience
            if not audience.followers:
                return
            try:
                self._reader.poll(audience)
                has_more = self._reader.read(audience)
            except OutboxError as error:
                self._reader.compare_all()
                self._why_behind = f"events cannot be read: {error}"
                return
        self._why_behind = _BEHIND
        if has_more:
            self._thread.submit(self._read)
        else:
            self._caught_up_at = time.monotonic()
