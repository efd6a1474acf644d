"""Poll for everything that a worker must know, in one command a second.

A poll reads the queues and tenants with due effects, the pauses, and the live workers. It finds every due effect
eventually, so a change stream or a message between workers may fail without losing work.

An idle worker may skip polls while other workers watch its queues. `Standby` decides when.
"""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.closed import ClosedQueues
from outbox_core.engine.dispatch.pacing import SearchGap
from outbox_core.engine.pauses.scopes import PAUSE_COPY_AGE, PauseKind, holds_tenant
from outbox_core.engine.pauses.store.pauses_mongo import scopes_for_tenant
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.engine.run.pool import Duties, Pool

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.peers import Peers, Wakeups
    from outbox_core.engine.model.polled import Polled, Waiting
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.polling import Polling
    from outbox_core.engine.store.store import Store

HORIZON = timedelta(seconds=timings.HORIZON_S)


_BACKOFF = 3


class Poller:
    """The thread that polls, and gives each result to its callbacks.

    A poll normally ignores effects that have been due for less than `patience_s`, because another worker has probably
    been told of them. A thorough poll includes them. It is made when announcements may have been missed.
    """

    def __init__(
        self, store: Store, polling: Polling, runtime: EngineRuntime, pool: Pool, peers: Peers, standby: Standby
    ) -> None:
        self._store = store
        self._polling = polling
        self._runtime = runtime
        self._pool = pool
        self._peers = peers
        self._closed = ClosedQueues(store, runtime)
        self.standby = standby
        self._poll_at = 0.0
        self._polled_at = 0.0
        self._gap_s = POLL_S
        self._poll_s = 0.0
        self._thorough = True
        self._searches = SearchGap(runtime.clock, timings.SEARCH_COST, runtime.limits.sweep_tick.total_seconds())
        self._pauses: Sequence[Scope] = ()
        self._pauses_until = 0.0
        self._last_revoked_at: datetime | None = None
        self._unanswered_since: float | None = runtime.clock.monotonic()
        self.app = ""
        """The application whose due schedule entries a poll also reads."""
        self.on_polled: list[Callable[[Polled], object]] = []
        """Called with the result of each poll."""
        self.on_waiting: Callable[[Sequence[Waiting], bool], object] = lambda *_: None
        """Called with the claimable effects that a poll has found, and with whether the poll was thorough."""
        self.loop = Loop("polling for work", self.step)

    @property
    def patience_s(self) -> float:
        """How long polls ignore a new effect, so that the worker to which it was announced can claim it.

        It grows when commands are slow, so that workers do not add to an overload by competing for every effect.
        """
        return min(POLL_S, timings.PATIENCE_S + timings.PATIENCE_POLLS * self._poll_s)

    @property
    def unanswered_s(self) -> float:
        """How long the worker has waited for a poll to succeed, or 0 if the latest one has. This needs no command."""
        since = self._unanswered_since
        return 0.0 if since is None else self._runtime.clock.monotonic() - since

    @contextmanager
    def _awaiting_answer(self) -> Iterator[None]:
        """Count the block's command towards `unanswered_s`. If it raises, the count continues."""
        if self._unanswered_since is None:
            self._unanswered_since = self._runtime.clock.monotonic()
        yield
        self._unanswered_since = None

    def poll_now(self) -> None:
        """Make a thorough poll at once."""
        self._thorough = True
        self.poll_within(0.0)

    def poll_within(self, seconds: float) -> None:
        """Bring the next poll forward."""
        self.standby.request_poll()
        at = self._runtime.clock.monotonic() + seconds
        if at < self._poll_at:
            self._poll_at = at
            self.loop.wake()

    def note_work(self) -> None:
        """Note that the worker has work, which ends a standby with a poll."""
        self.standby.note_work()
        if self.standby.needs_poll:
            self.poll_within(0.0)

    def note_found(self) -> None:
        """Note that a poll led to a claim. The next polls come sooner, because more work may be left over."""
        self._gap_s = min(POLL_S, self.patience_s * _BACKOFF)
        self.poll_within(self.patience_s)

    def pauses(self, tenant_ids: Sequence[str]) -> Mapping[str, frozenset[Scope]]:
        """Return the tenants' pauses.

        They are read from the store unless a recent poll found none for these tenants, so a resume applies at once.
        """
        if self._has_pauses():
            known = {tenant_id: scopes_for_tenant(self._pauses, tenant_id) for tenant_id in tenant_ids}
            if not any(known.values()):
                return known
        return self._store.group(tenant_ids).pauses()

    def knows_no_paused_tenant(self) -> bool:
        """Return whether a recent poll found that no tenant is paused."""
        return self._has_pauses() and not holds_tenant(self._pauses)

    def last_revoked_at(self) -> datetime | None:
        """Return the time of the latest revocation, or None if no recent poll has read it."""
        return self._last_revoked_at if self._has_pauses() else None

    def _has_pauses(self) -> bool:
        """Return whether the last poll's copy of the pauses is recent enough to use."""
        return self._runtime.clock.monotonic() < self._pauses_until

    def step(self) -> float:
        """Poll if it is time, and return the seconds until the next step."""
        if self._pool.is_stopping():
            return POLL_S
        now = self._runtime.clock.monotonic()
        wait_s = max(self._poll_at, self._polled_at + timings.MIN_POLL_GAP_S) - now
        if wait_s > 0:
            return wait_s
        self._poll_at = now + timings.STANDBY_CHECK_S
        if self.standby.begin(self._polled_at) and not self._has_overdue():
            return 0.0
        with self.standby.polling():
            self._polled_at = now
            self._poll_at = now + self._gap_s
            self._gap_s = min(POLL_S, self._gap_s * _BACKOFF)
            thorough, self._thorough = self._thorough, False
            if thorough:
                self._runtime.controls.note_new_calls()
            self._poll(thorough=thorough)
        return 0.0

    def _has_overdue(self) -> bool:
        with self._awaiting_answer():
            return self._polling.has_due(self._pool.duties().queues, timedelta(seconds=self.patience_s))

    def _poll(self, *, thorough: bool) -> None:
        queues = self._pool.duties().queues
        sent_at = self._runtime.clock.monotonic()
        reads = self._closed.reads(queues)
        with self._awaiting_answer():
            polled = self._polling.poll(queues, HORIZON, timedelta(seconds=self.patience_s), self.app, reads)
        if self._closed.note_polled(reads, polled, sent_at):
            self.poll_within(0.0)
        if not reads.searched:
            used_s = min(POLL_S, self._runtime.clock.monotonic() - sent_at)
            self._poll_s += timings.AVERAGE_WEIGHT * (used_s - self._poll_s)
        self._pauses = polled.pauses
        self._last_revoked_at = polled.last_revoked_at
        # A pause or a revocation waits for copies to expire only if it finds a live worker's report.
        if any(peer.worker_id == self._runtime.worker for peer in polled.peers):
            self._pauses_until = sent_at + PAUSE_COPY_AGE.total_seconds()
        self.standby.end()
        lines = self._closed.due_lines(polled, queues)
        is_overdue = any(one.delay_s < -self.patience_s for one in polled.waiting)
        if self._closed.queues or polled.lines or is_overdue:
            self.standby.note_work()
        self._peers.update(polled.peers)
        rising = sorted(entry for peer in polled.peers for entry in peer.newest_versions)
        self._runtime.controls.newest_versions = {(queue, name): version for queue, name, version in rising}
        waiting = [*polled.waiting, *polled.searched, *polled.joining_batches, *lines]
        claimable = replace(polled, waiting=self._claimable(waiting))
        self.on_waiting(claimable.waiting, thorough)
        for callback in self.on_polled:
            callback(claimable)
        started = self._runtime.clock.monotonic()
        if polled.cut_at is not None and not self._searches.wait_s():
            rest = self._polling.poll_rest(polled, queues, HORIZON, self._closed.queues)
            self.on_waiting(self._claimable(rest), thorough)
            self._closed.note_backlog(polled.cut_at)
            self._searches.note(started)

    def _claimable(self, waiting: Sequence[Waiting]) -> Sequence[Waiting]:
        """Filter out the effects that are due but cannot start, because of a paused tenant or a closed limit."""
        paused = {scope.tenant_id for scope in self._pauses if scope.kind is PauseKind.TENANT}
        return self._closed.note_waiting([one for one in waiting if one.tenant_id not in paused])


class Standby:
    """The state in which an idle worker polls rarely, and otherwise only checks for overdue effects.

    Another worker wakes it when there is work, and the checks cover a lost wake-up. A topic's listener (see `peers.py`)
    never goes on standby. Nor does its backup, which is on another host if there is one.
    """

    def __init__(self, clock: Clock, pool: Pool, peers: Peers, wakeups: Wakeups) -> None:
        self._clock = clock
        self._pool = pool
        self._peers = peers
        self._wakeups = wakeups
        self._worked_at = clock.monotonic()
        self._duties = Duties()
        self._is_poll_requested = True
        self._is_polling = False
        self.is_active = False
        """Whether a poll has been skipped. The worker then claims nothing, because limits may have changed."""

    @property
    def needs_poll(self) -> bool:
        """Whether a poll must start before the worker can claim."""
        return self.is_active and not self._is_polling

    def request_poll(self) -> None:
        """Prevent the next poll from being skipped."""
        self._is_poll_requested = True

    def note_work(self) -> None:
        """Note that the worker has work, or has seen some that waits."""
        self._worked_at = self._clock.monotonic()

    def begin(self, polled_at: float) -> bool:
        """Return whether the poll that is due may be skipped. If so, begin or continue the standby."""
        is_recent = self._clock.monotonic() - polled_at < timings.STANDBY_S
        if self._is_poll_requested or not (self._is_allowed() and is_recent):
            return False
        self.is_active = True
        return True

    def end(self) -> None:
        """End the standby, because a poll has read the current limits."""
        self.is_active = False

    @contextmanager
    def polling(self) -> Iterator[None]:
        """Mark the block as a poll, which satisfies every earlier `request_poll`."""
        self._is_poll_requested = False
        self._is_polling = True
        try:
            yield
        finally:
            self._is_polling = False

    def _is_allowed(self) -> bool:
        earlier, self._duties = self._duties, self._pool.duties()
        if self._duties != earlier or not self._pool.is_idle():
            self.note_work()
        if self._clock.monotonic() - self._worked_at < timings.STANDBY_S or not self._wakeups.is_connected:
            return False
        topics = self._peers.own.topics
        can_listen = any(self._peers.queue_topic(queue) in topics for queue in self._duties.queues)
        return can_listen and not any(map(self._peers.is_responsible, topics))
