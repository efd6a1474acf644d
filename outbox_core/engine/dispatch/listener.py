"""Tell the claimer of this worker, or of another one, about due effects.

The worker learns of them from its polls, from announcements (the inserts that its change stream reports), and from
wake-ups (messages from other workers). Polls alone find every effect, and the other two only make it start sooner. For
the path of a poll, read `QueueListener._note_waiting`.

New effects are divided among the workers of their queue. Only one worker, the listener, reads a queue's change stream.
If listener A hears of five calls and has room for two, it claims two, and sends the ids of the other three to worker B
in a wake-up (a message through the broker).
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.limits import MAX_CLAIM_BATCH
from outbox_core.engine.dispatch.due import Timers
from outbox_core.engine.dispatch.messages import Expected, Found, Notice, OthersPolled
from outbox_core.engine.dispatch.pacing import LeastGap, Rate
from outbox_core.engine.dispatch.peers import EVENTS, MAX_RECIPIENTS, Peers, Wakeup, Wakeups, isolated_topic
from outbox_core.engine.dispatch.watcher import Watcher
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.model.hints import Hints
from outbox_core.engine.model.stored_queues import TICKS_SUFFIX, StoredQueue
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.engine.store.announcing import Inserted, Watched

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from outbox_core.engine.dispatch.claimer import Claimer
    from outbox_core.engine.dispatch.poller import Poller
    from outbox_core.engine.dispatch.unblocker import Unblocker
    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.model.polled import Polled, Waiting
    from outbox_core.engine.model.workers import Peer
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.announcing import Announcing

_UNDIVIDED = 8
"""Up to this many effects go to one worker, if it has that many processes, so that they share a claim."""


class InsertHints(Hints):
    """The hints (notices of new work) for code that inserts effects inside a worker, such as a relay.

    It reports new effects to `on_stored` instead of sending a hint, because change streams announce them. The other
    hints about events and effects go to the wrapped `hints`. Such code sends none about consumers or pruning.
    """

    def __init__(self, hints: Hints, on_stored: Callable[[str, str, float], None]) -> None:
        self._hints = hints
        self._on_stored = on_stored

    def due(self, effect: DueEffect) -> bool:
        """Report one effect. If it has just got its ordering key, send a real hint, because no stream reports that."""
        if not (effect.took_key and self._hints.due(effect)):
            self._on_stored(effect.queue, effect.tenant_id, effect.delay_s)
        return True

    def tasks(self, tenant_id: str, queue: str, delay_s: float) -> bool:
        """Report effects that are due in a stored queue after a delay."""
        self._on_stored(queue, tenant_id, delay_s)
        return True

    def turn(self, tenant_id: str) -> bool:
        """Pass the hint on."""
        return self._hints.turn(tenant_id)

    def permit_freed(self, tenant_id: str, queue: str) -> None:
        """Pass the hint on."""
        self._hints.permit_freed(tenant_id, queue)

    def unblock(self, tenant_id: str) -> None:
        """Pass the hint on."""
        self._hints.unblock(tenant_id)

    def staged(self, key: StagedKey) -> None:
        """Pass the hint on."""
        self._hints.staged(key)


class _Selection(NamedTuple):
    """What a worker listens for: the effects of some of its queues, and perhaps staged events."""

    queues: list[str]
    events: bool


class QueueListener:
    """Turns announcements, wake-ups and the results of polls into messages for the claimer.

    Every worker has one, but only a queue's listener (see `peers.py`) reads the queue's change stream. If listener A
    has sent a new call to worker B, worker C ignores the call in its polls until it has been due for
    `Poller.patience_s`.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - the dispatcher's parts
        self,
        announcing: Announcing,
        runtime: EngineRuntime,
        held: HeldJobs,
        pool: Pool,
        peers: Peers,
        wakeups: Wakeups,
        poller: Poller,
        claimer: Claimer,
        unblocker: Unblocker,
        *,
        watch: bool,
    ) -> None:
        self._runtime = runtime
        self._pool = pool
        self._peers = peers
        self._wakeups = wakeups
        self._poller = poller
        self._claimer = claimer
        self._unblocker = unblocker
        self.on_staged: Callable[[StagedKey], None] = lambda _key: None
        """Called for each staged call or event that is announced to this worker."""
        self._watch = watch
        self._controls_version: int | None = None
        self.distributor = Distributor(runtime, held, peers, wakeups, claimer.room, self._take)
        self.watcher = Watcher(
            Watched.EFFECTS,
            select=self._selection,
            watch=lambda selection: announcing.watch_effects(selection.queues, events=selection.events),
            on_inserts=self._note_inserts,
            on_missed=self._note_missed,
            is_busy=lambda: peers.is_alone and claimer.planner.has_due,
            spacing=LeastGap(runtime.clock, timings.STREAM_GAP_S),
        )
        wakeups.on_received.append(self._note_wakeup)
        peers.offer(self._topics)
        peers.on_update.append(self.watcher.follow)
        poller.on_waiting = self._note_waiting

    def _queues(self) -> list[str]:
        queues = () if self._pool.is_stopping() else self._pool.duties().queues
        return [queue for queue in queues if not queue.endswith(TICKS_SUFFIX)]

    def _topics(self) -> list[str]:
        topics = list(map(self._peers.queue_topic, self._queues())) if self._watch and not self.watcher.refused else []
        return [*topics, *map(isolated_topic, filter(self._wakeups.is_isolated, topics))]

    def _listened_queues(self) -> list[str]:
        return [queue for queue in sorted(self._queues()) if self._peers.listens(self._peers.queue_topic(queue))]

    def _selection(self) -> _Selection | None:
        selection = _Selection(self._listened_queues(), self._peers.listens(EVENTS))
        return selection if any(selection) else None

    def _is_watched(self, queue: str) -> bool:
        return bool(self._peers.members(self._peers.queue_topic(queue)))

    def _note_inserts(self, inserts: Sequence[Inserted]) -> None:
        effects = []
        for inserted in filter(self._owns, inserts):
            if inserted.staged:
                self.on_staged(inserted.staged)
            elif not self._is_for_another_service(inserted):
                effects.append(inserted)
        self.distributor.distribute(effects)

    def _is_for_another_service(self, inserted: Inserted) -> bool:
        """Return whether an effect without a queue's name is probably for the workers of another application.

        The listeners of all applications hear of every effect without one. If the guess is wrong, a poll finds it.
        """
        if StoredQueue.parse(inserted.queue).name or self.distributor.is_known(inserted):
            return False
        return len(self._peers.others(self._peers.queue_topic(""))) < len(self._peers.other_ids)

    def _owns(self, inserted: Inserted) -> bool:
        """Return whether this worker handles an insert, which several listeners may have heard of."""
        is_event = inserted.staged is not None and not inserted.staged.unique_key
        return is_event or self._peers.owns(self._peers.queue_topic(inserted.queue), inserted.effect_id)

    def _sets_timer(self, waiting: Waiting) -> bool:
        topic = self._peers.queue_topic(waiting.queue)
        return self._peers.listens(topic) and self._peers.owns(topic, f"{waiting.tenant_id}{waiting.not_before}")

    def _note_missed(self) -> None:
        """Poll, and ask other workers to poll, because the stream may have missed some inserts."""
        self._poller.poll_now()
        for queue in self._listened_queues():
            self._wakeups.ask_some_to_poll(self._peers.queue_topic(queue))

    def _note_wakeup(self, wakeup: Wakeup) -> None:
        if wakeup.poll and not self._claimer.planner.has_backlog:
            self._poller.poll_now()
        if wakeup.effects:
            self._poller.note_work()
            self._claimer.post(*self._notices(wakeup.effects))

    def _take(self, inserts: Sequence[Inserted]) -> None:
        if due := self._notices(inserts):
            self._claimer.claim_now(*due)

    def _notices(self, inserts: Sequence[Inserted]) -> list[Notice]:
        """Return the claimer's messages about some effects, and give the blocked ones to the unblocker."""
        due: list[Notice] = []
        must_wait = self._claimer.planner.has_due
        for one in inserts:
            document = None if must_wait else one.as_inserted
            effect = DueEffect(
                one.tenant_id, one.queue, effect_id=one.effect_id, is_unique=one.is_unique, as_inserted=document
            )
            if one.blocked:
                self._unblocker.add(one.tenant_id)
            elif one.effect_id:
                due.append(effect)
            else:  # The end of a timer also makes the worker check whether a batch is full.
                due.append(Expected(effect))
        return due

    def note_stored(self, queue: str, tenant_id: str, delay_s: float) -> None:
        """Note an effect that this worker has inserted. A poll follows, in case its announcement is late."""
        if self._is_watched(queue):
            self._poller.poll_within(2 * self._poller.patience_s)
        else:
            self._claimer.post(DueEffect(tenant_id, queue, delay_s))

    def _note_waiting(self, waiting: Sequence[Waiting], thorough: bool) -> None:  # noqa: FBT001 - a callback
        """Report the due effects that a poll has found to the claimer, and set timers for the ones due soon."""
        due: dict[str, list[str]] = defaultdict(list)
        for one in sorted(waiting, key=lambda one: one.delay_s):
            watched = self._is_watched(one.queue)
            if one.delay_s > 0:
                if not watched or self._sets_timer(one):
                    self.distributor.expect(one.queue, one.tenant_id, one.delay_s, one.not_before)
            elif thorough or not watched or _overdue_s(one) >= self._poller.patience_s:
                due[one.queue].append(one.tenant_id)
        for queue, tenant_ids in due.items():
            self._claimer.post(Found(queue, tenant_ids))

    def note_polled(self, polled: Polled) -> None:
        """Tell the claimer whether it can rely on other workers. It cannot if they are full or work is piling up."""
        free_queues = set(filter(self._has_free_worker, self._queues()))
        overdue = any(_overdue_s(one) > POLL_S and not StoredQueue.parse(one.queue).key for one in polled.waiting)
        unserved = any(StoredQueue.parse(one.queue).name not in free_queues for one in polled.waiting)
        backlog = polled.cut_at is not None and bool(polled.waiting)
        needed = overdue or unserved or backlog or not free_queues
        self._claimer.post(OthersPolled(free_queues, needed))

    def note_controls(self, polled: Polled) -> None:
        """Tell the workers on standby about a changed limit, because it also applies to their broker messages."""
        if polled.controls is None:
            return
        earlier, self._controls_version = self._controls_version, polled.controls
        if earlier not in {None, polled.controls}:
            self._wakeups.ask_to_poll(map(self._peers.queue_topic, self._listened_queues()))

    def _has_free_worker(self, queue: str) -> bool:
        return not all(peer.full for peer in self._peers.others(self._peers.queue_topic(queue)))


def _overdue_s(waiting: Waiting) -> float:
    """Return for how long an effect has been due."""
    return max(0.0, -waiting.delay_s)


class Distributor:
    """Gives the listener the effects for which it has room, and the free workers the rest in turn. Thread-safe.

    Effects that arrive together go to one worker where possible, so claims do not become smaller as workers are added.
    """

    def __init__(
        self,
        runtime: EngineRuntime,
        held: HeldJobs,
        peers: Peers,
        wakeups: Wakeups,
        room: Callable[[], int],
        take: Callable[[Sequence[Inserted]], object],
    ) -> None:
        """`room` returns how many effects this worker could claim at once, and `take` gives it some."""
        self._runtime = runtime
        self._held = held
        self._peers = peers
        self._wakeups = wakeups
        self._room = room
        self._take = take
        self._lock = threading.Lock()
        self._timers = Timers(runtime.clock)
        self._arrivals = Rate(runtime.clock, timings.GROUP_WINDOW_S, MAX_CLAIM_BATCH)
        self._turn_numbers = count(1)
        self._last_turns: dict[str, int] = {}
        self.loop = Loop("waiting for delayed work", self._distribute_due, on_demand=True)
        peers.on_update.append(self._forget_gone)

    def _forget_gone(self) -> None:
        live_ids = [self._runtime.worker, *self._peers.other_ids]
        self._last_turns = {worker_id: self._last_turns.get(worker_id, 0) for worker_id in live_ids}

    def distribute(self, inserts: Sequence[Inserted]) -> None:
        """Give each effect to one worker, once it is due."""
        by_queue = defaultdict(list)
        for inserted in inserts:
            if inserted.delay_s > 0 and not inserted.blocked:
                self.expect(inserted.queue, inserted.tenant_id, inserted.delay_s)
            else:
                by_queue[inserted.queue].append(inserted)
        own: list[Inserted] = []
        for queue, group in by_queue.items():
            own += self._divide(queue, group, kept=len(own))
        self._take(own)  # Last, because it waits for a claim.

    def expect(self, queue: str, tenant_id: str, delay_s: float, cause: Hashable = None) -> None:
        """Set a timer for an effect that is due within HORIZON_S. A poll reports a later one in time."""
        if delay_s <= timings.HORIZON_S:
            with self._lock:
                self._timers.add(queue, tenant_id, delay_s, cause)
            self.loop.wake()

    def _distribute_due(self) -> float:
        with self._lock:
            ended = self._timers.take()
            wait_s = self._timers.wait_s()
        self.distribute([Inserted(tenant_id, queue) for queue, tenant_id in ended])
        return wait_s

    def _divide(self, queue: str, inserts: list[Inserted], kept: int) -> list[Inserted]:
        """Send a queue's effects to other workers, and return the ones that this worker claims itself.

        `kept` is the number of effects of other queues that already count against this worker's room.
        """
        self._arrivals.note(len(inserts))
        others = self._wakeups.reachable(self._peers.queue_topic(queue))
        if not others:
            return inserts
        room = max(0, self._room() - kept) if all(map(self.is_known, inserts)) else 0
        if inserts[0].effect_id:
            return inserts[:room] + self._pass_on(inserts[room:], self._recipients(others))
        # A delayed call must not always return to a worker that has refused it.
        recipients = dict.fromkeys([*self._recipients(others), *([self._peers.own] if room else [])])
        return self._pass_on(inserts, sorted(recipients, key=lambda _: self._runtime.entropy.jitter()))

    def _pass_on(self, inserts: list[Inserted], recipients: Sequence[Peer]) -> list[Inserted]:
        """Send equal parts of the effects to the first recipients, and return this worker's part if it is one."""
        equal_part = math.ceil(len(inserts) / len(recipients))
        own = []
        for peer in recipients:
            if not inserts:
                break
            size = max(equal_part, min(peer.concurrency, _UNDIVIDED))
            part, inserts = inserts[:size], inserts[size:]
            if peer.worker_id == self._runtime.worker:
                own = part
            else:
                self._wakeups.send(peer, Wakeup(effects=[replace(one, as_inserted=None) for one in part]))
            self._last_turns[peer.worker_id] = next(self._turn_numbers)
        return own

    def is_known(self, inserted: Inserted) -> bool:
        """Return whether this worker has an effect's task or bot. During a deploy, only another one may have it."""
        name = inserted.bot_id
        return not name or bool(self._runtime.handler(name))

    def _recipients(self, others: Sequence[Peer]) -> list[Peer]:
        """Return the workers in the order of their turns. Under a light load only a few are used, so the rest idle."""
        needed = max(MAX_RECIPIENTS + self._held.unfinished, self._arrivals.recent())
        free = [peer for peer in others if not peer.full][:needed]
        return sorted(free or [self._peers.own, *others], key=lambda peer: self._last_turns.get(peer.worker_id, 0))
