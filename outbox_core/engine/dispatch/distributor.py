"""Divide new effects among the workers of their queue.

Only one worker, the listener, reads a queue's change stream. If listener A hears of five calls and has room for two, it
claims two, and sends the ids of the other three to worker B in a wake-up (a message through the broker).
"""

from __future__ import annotations

import math
import threading
from collections import defaultdict
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_CLAIM_BATCH
from outbox_core.engine.dispatch.due import Timers
from outbox_core.engine.dispatch.pacing import Rate
from outbox_core.engine.dispatch.peers import MAX_RECIPIENTS, Peers
from outbox_core.engine.dispatch.wakeups import Wakeup, Wakeups
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import Loop
from outbox_core.engine.store.announcing import Inserted

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from outbox_core.engine.model.workers import Peer
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs

_UNDIVIDED = 8
"""Up to this many effects go to one worker, if it has that many processes, so that they share a claim."""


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
