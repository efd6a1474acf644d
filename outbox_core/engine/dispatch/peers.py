"""Keep track of the live workers (peers), and of which of them listen for new work.

A topic is one kind of new work, such as the effects of one queue. Each open change stream costs MongoDB a little for
every write to any collection, so only one worker, the listener, opens a stream for a topic. Each worker reports the
topics for which it can listen, and the one with the lowest id is the listener.

The workers need not agree. A worker that has died or is not known yet causes only a lost race, or a wait for a poll.
"""

from __future__ import annotations

import threading
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import Peer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

MAX_RECIPIENTS = 8
"""How many workers a listener keeps supplied with a light load, and how many a full worker wakes at once."""

EVENTS = "log"
RELAY = "relay"


def isolated_topic(topic: str) -> str:
    """Return the additional topic that a listener reports while it cannot wake the other workers."""
    return f"isolated:{topic}"


class Peers:
    """This worker's view of the live workers, as of its last poll. Thread-safe; calls `on_update` under its lock."""

    def __init__(self, worker_id: str, default_queue: str = "") -> None:
        self._worker_id = worker_id
        self._default_queue = default_queue
        self._others: Sequence[Peer] = ()
        self._sources: list[Callable[[], Iterable[str]]] = []
        self._own = Peer(worker_id, frozenset(), full=False)
        self._by_topic: dict[str, Sequence[Peer]] = {}
        self._lock = threading.Lock()
        self.on_update: list[Callable[[], object]] = []

    @property
    def own(self) -> Peer:
        """This worker, as it reports itself to the others."""
        return self._own

    @property
    def is_alone(self) -> bool:
        """Whether no other worker is known."""
        return not self._others

    @property
    def other_ids(self) -> list[str]:
        """The ids of the other workers."""
        return [peer.worker_id for peer in self._others]

    def queue_topic(self, queue: str) -> str:
        """Return the topic of a stored queue. Effects without a queue's name belong to this worker's default queue."""
        return f"effects:{StoredQueue.parse(queue).name or self._default_queue}"

    def offer(self, topics: Callable[[], Iterable[str]]) -> None:
        """Add a function that returns topics for which this worker can listen at the moment."""
        self._sources.append(topics)

    def update(self, peers: Iterable[Peer]) -> None:
        """Replace the known workers with the ones that a poll has read, and recompute this worker's topics."""
        others = [peer for peer in peers if peer.worker_id != self._worker_id]
        topics = frozenset(topic for source in self._sources for topic in source())
        with self._lock:
            self._change(Peer(self._worker_id, topics, self._own.full), others)

    def set_full(self, *, full: bool) -> None:
        """Note whether this worker is full. A lone worker never reports being full, because nobody would read it."""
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

    def members(self, topic: str) -> Sequence[Peer]:
        """Return the workers that can listen for a topic, in the order that all workers use."""
        by_topic = self._by_topic
        if topic not in by_topic:
            able = [peer for peer in (self._own, *self._others) if topic in peer.topics]
            by_topic[topic] = sorted(able, key=lambda peer: peer.worker_id)
        return by_topic[topic]

    def others(self, topic: str) -> Sequence[Peer]:
        """Return the other workers that can listen for a topic."""
        return [peer for peer in self.members(topic) if peer.worker_id != self._worker_id]

    def is_first(self, topic: str) -> bool:
        """Return whether this worker's id is lower than that of every other worker that can listen for a topic."""
        return all(peer.worker_id > self._worker_id for peer in self.others(topic))

    def listeners(self, topic: str) -> Sequence[Peer]:
        """Return the workers that listen for a topic: the first member, or several while it cannot wake the others."""
        members = self.members(topic)
        if members and isolated_topic(topic) in members[0].topics:
            return list(dict.fromkeys([*members[:MAX_RECIPIENTS], *self._first_free(topic)]))
        return members[:1]

    def listens(self, topic: str) -> bool:
        """Return whether this worker listens for a topic."""
        return self._is_among(self.listeners(topic))

    def owns(self, topic: str, key: str) -> bool:
        """Return whether this listener handles an item. Of several listeners, a hash selects one that is free."""
        listeners = self.listeners(topic)
        if len(listeners) <= 1:
            return True
        owner = min(listeners, key=lambda peer: (peer.full, sha256(f"{peer.worker_id}|{key}".encode()).digest()))
        return owner.worker_id == self._worker_id

    def is_responsible(self, topic: str) -> bool:
        """Return whether this worker is a topic's listener, the listener's backup, or its first free worker.

        The backup is the next member, on another host if possible. It keeps polling in case the listener dies.
        """
        members = self.members(topic)
        backups = sorted(members[1:], key=lambda peer: _host(peer) == _host(members[0]))
        return self._is_among([*self.listeners(topic), *backups[:1], *self._first_free(topic)])

    def _first_free(self, topic: str) -> list[Peer]:
        return [peer for peer in self.members(topic) if not peer.full][:1]

    def _is_among(self, peers: Iterable[Peer]) -> bool:
        return any(peer.worker_id == self._worker_id for peer in peers)


def _host(peer: Peer) -> str:
    return peer.worker_id.partition(":")[0]
