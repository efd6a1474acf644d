"""Know the live workers, and which of them listen for new work.

Each open change stream costs MongoDB a little for every write to any collection, so a topic has one listener. A topic
is one kind of new work, such as the effects of one queue. Its listener is the first of the workers that report it.

All of this is only a hint. A worker that has died or is not known yet causes a lost race, or a wait for a poll.
Workers of release 0.4.0 have other names for their topics, so they listen among themselves.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from outbox_core.effects.workers import Peer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

MAX_RECIPIENTS = 8
"""How many workers a listener keeps supplied with a light load, and how many a full worker wakes at once."""

EVENTS = "log"
RELAY = "relay"
ISOLATED = "isolated"
"""A worker reports this among its topics while it is full and cannot wake the others."""


def queue_topic(queue: str) -> str:
    """Return the topic of a queue's effects."""
    return f"effects:{queue}"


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

    @property
    def other_ids(self) -> list[str]:
        """The ids of the other workers."""
        return [peer.worker_id for peer in self._others]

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
        """Return whether no other worker precedes this one."""
        return all(peer.worker_id > self._worker_id for peer in self.others(topic))

    def listens(self, topic: str) -> bool:
        """Return whether this worker listens for a topic.

        The first free worker also does while the listener can neither take the work nor pass it on. That one does
        not stop, so the topic keeps a listener while workers disagree about who is full.
        """
        chosen = self.members(topic)[:1]
        if all(peer.full and ISOLATED in peer.topics for peer in chosen):
            chosen = [*chosen, *self._first_free(topic)]
        return self._is_among(chosen)

    def is_responsible(self, topic: str) -> bool:
        """Return whether this worker is one of the first two of a topic, or the first that is free."""
        return self._is_among([*self.members(topic)[:2], *self._first_free(topic)])

    def _first_free(self, topic: str) -> list[Peer]:
        return [peer for peer in self.members(topic) if not peer.full][:1]

    def _is_among(self, peers: Iterable[Peer]) -> bool:
        return any(peer.worker_id == self._worker_id for peer in peers)
