"""Divide new work among the live workers, so that its cost does not grow with their number.

A topic is one kind of new work, such as the effects of one queue. Up to MAX_LISTENERS of the workers that report a
topic each listen for one part of it. While one of them is full, a free worker listens for its part too. The full one
does not stop, so no part is left out while workers disagree about who is full.

All of this is only a hint. A worker that has died or is not known yet causes a lost race, or a wait for a poll.
"""

from __future__ import annotations

import threading
from itertools import cycle
from typing import TYPE_CHECKING

from outbox_core.effects.workers import Peer, Share

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

MAX_LISTENERS = 8
"""Each open change stream costs the server a little for every write, to any collection."""

MAX_EVENT_LISTENERS = 4

EVENTS = "events"
RELAY = "relay"


def queue_topic(queue: str) -> str:
    """Return the topic of a queue's effects."""
    return f"queue:{queue}"


class Peers:
    """This worker's view of the live workers, as of its last poll. Thread-safe; calls `on_update` under its lock."""

    def __init__(self, worker_id: str) -> None:
        self._worker_id = worker_id
        self._others: Sequence[Peer] = ()
        self._sources: list[Callable[[], Iterable[str]]] = []
        self._own = Peer(worker_id, frozenset(), full=False)
        self._by_topic: dict[str, Sequence[Peer]] = {}
        self._lock = threading.Lock()
        self.on_update: list[Callable[[], object]] = []

    @property
    def own(self) -> Peer:
        """What this worker reports."""
        return self._own

    @property
    def is_alone(self) -> bool:
        """Whether no other worker is known."""
        return not self._others

    def offer(self, topics: Callable[[], Iterable[str]]) -> None:
        """Add a function that returns topics for which this worker can listen at the moment."""
        self._sources.append(topics)

    def update(self, peers: Iterable[Peer]) -> None:
        """Take the result of a poll."""
        others = [peer for peer in peers if peer.worker_id != self._worker_id]
        topics = frozenset(topic for source in self._sources for topic in source())
        with self._lock:
            self._change(Peer(self._worker_id, topics, self._own.full), others)

    def set_full(self, *, full: bool) -> None:
        """Note whether this worker is full. One that is alone has nobody to tell."""
        full = full and not self.is_alone
        if full != self._own.full:
            with self._lock:
                self._change(Peer(self._worker_id, self._own.topics, full), self._others)

    def _change(self, own: Peer, others: Sequence[Peer]) -> None:
        if own != self._own or set(others) != set(self._others):
            self._own = own
            self._others = others
            self._by_topic = {}
        for callback in self.on_update:
            callback()

    def listeners(self, topic: str) -> Sequence[Peer]:
        """Return the workers that can listen for a topic, in the order that all workers use."""
        by_topic = self._by_topic
        if topic not in by_topic:
            able = [peer for peer in (self._own, *self._others) if topic in peer.topics]
            by_topic[topic] = sorted(able, key=lambda peer: peer.worker_id)
        return by_topic[topic]

    def others(self, topic: str) -> Sequence[Peer]:
        """Return the other workers that can listen for a topic."""
        return [peer for peer in self.listeners(topic) if peer.worker_id != self._worker_id]

    def is_first(self, topic: str) -> bool:
        """Return whether no other worker precedes this one."""
        return all(peer.worker_id > self._worker_id for peer in self.others(topic))

    def share(self, topic: str, *, needs_process: bool = True, copies: int = 1) -> Share | None:
        """Return the part of a topic for which this worker listens, if any. Each part has `copies` listeners."""
        able = self.listeners(topic)
        first = able[: MAX_EVENT_LISTENERS if topic == EVENTS else MAX_LISTENERS]
        count = len(first)
        # Workers without a part of their own are the first to take those of full workers.
        free = cycle([peer for peer in (*able[count:], *first) if not peer.full])
        parts = []
        for part in range(count):
            owners = [first[(part + copy) % count] for copy in range(copies)]
            if needs_process and all(owner.full for owner in owners):
                owners.append(next(free, owners[0]))
            if any(owner.worker_id == self._worker_id for owner in owners):
                parts.append(part)
        if not parts:
            return None
        return Share() if len(parts) == count else Share(count, tuple(parts))
