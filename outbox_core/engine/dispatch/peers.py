"""Keep track of the live workers (peers), and wake them through the broker.

A topic is one kind of new work, such as the effects of one queue. Each open change stream costs MongoDB a little for
every write to any collection, so only one worker, the listener, opens a stream for a topic. Each worker reports the
topics for which it can listen, and the one with the lowest id is the listener.

The workers need not agree. A worker that has died or is not known yet causes only a lost race, or a wait for a poll.

A wake-up is only a hint. Its receiver claims from MongoDB as usual, so one that is lost, late or forged does no harm.
`Wakeups` also keeps track of which workers answer.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import deque
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING, Protocol

from pydantic import BaseModel, ValidationError

from outbox_core.common.ids import is_id
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import Peer
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S
from outbox_core.engine.store.announcing import Inserted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from outbox_core.common.system import Clock

MAX_RECIPIENTS = 8
"""How many workers a listener keeps supplied with a light load, and how many a full worker wakes at once."""

EVENTS = "log"
RELAY = "relay"

_log = logging.getLogger("outbox.dispatcher")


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


class Wakeup(BaseModel):
    """A message in which one worker asks another to look for work."""

    effects: list[Inserted] = []
    """New effects to claim or to unblock."""
    undrained: list[str] = []
    """Tenants with new events."""
    poll: bool = False
    """Whether to poll at once."""
    sender: str = ""
    wants_answer: bool = False
    is_answer: bool = False


@dataclass(slots=True)
class _Contact:
    """When another worker was last asked for an answer, and since when it has owed one."""

    asked_at: float = -math.inf
    unanswered_since: float = math.inf


class Wakeups:
    """Sends and receives a worker's wake-ups. Any thread may call it, and no call blocks.

    While worker A sends wake-ups to worker B, it asks for an answer once a second. If B gives none, A sends it no more
    work until it does. B may have died or use another broker, or the broker may have stopped.
    """

    def __init__(self, mailbox: Mailbox, clock: Clock, peers: Peers) -> None:
        self._mailbox = mailbox
        self._clock = clock
        self._peers = peers
        self._contacts: dict[str, _Contact] = {}
        self._reached_at: dict[str, float] = {}
        self._rotation = count(step=MAX_RECIPIENTS)
        self.on_received: list[Callable[[Wakeup], object]] = []
        peers.on_update.append(self._follow_peers)

    @property
    def is_connected(self) -> bool:
        """Whether other workers can probably wake this one."""
        return self._mailbox.is_open

    def _follow_peers(self) -> None:
        """Update the contacts, and open the mailbox if there are any. A worker that is alone opens no connection."""
        self._contacts = {one: self._contacts.get(one) or _Contact() for one in self._peers.other_ids}
        if self._contacts:
            self._mailbox.open(self._peers.own.worker_id, self._receive)

    def reachable(self, topic: str) -> list[Peer]:
        """Return a topic's other workers, except the ones whose answer is overdue, which are asked again."""
        if not self.is_connected:
            return []
        now = self._clock.monotonic()
        found = []
        for peer in self._peers.others(topic):
            contact = self._contact(peer.worker_id)
            if now - contact.unanswered_since < timings.ANSWER_WAIT_S:
                found.append(peer)
            elif now - contact.asked_at >= POLL_S:
                self.send(peer, Wakeup())
        return found

    def is_isolated(self, topic: str) -> bool:
        """Return whether this worker is a topic's listener, and has been unable to wake any other for a while."""
        now = self._clock.monotonic()
        has_recipients = self._peers.is_first(topic) and self._peers.others(topic)
        if not has_recipients or self.reachable(topic):
            self._reached_at[topic] = now
        return now - self._reached_at.setdefault(topic, now) > timings.ISOLATED_AFTER_S

    def send(self, peer: Peer, wakeup: Wakeup) -> None:
        """Send a wake-up to a worker."""
        now = self._clock.monotonic()
        contact = self._contact(peer.worker_id)
        wakeup.wants_answer = now - contact.asked_at >= POLL_S
        if wakeup.wants_answer:
            contact.asked_at = now
            contact.unanswered_since = min(contact.unanswered_since, now)
        self._post(peer.worker_id, wakeup)

    def ask_some_to_poll(self, topic: str) -> None:
        """Ask some of a topic's workers to poll, preferring free ones. Successive calls rotate through the workers."""
        peers = deque(self.reachable(topic))
        peers.rotate(-next(self._rotation))
        for peer in sorted(peers, key=lambda peer: peer.full)[:MAX_RECIPIENTS]:
            self.send(peer, Wakeup(poll=True))

    def ask_to_poll(self, topics: Iterable[str], limit: int | None = None) -> None:
        """Ask each other worker of the topics to poll, or only the first `limit` workers of each topic."""
        peers = [peer for topic in sorted(topics) for peer in self._peers.others(topic)[:limit]]
        for peer in dict.fromkeys(peers):
            self.send(peer, Wakeup(poll=True))

    def hand_over(self, topics: Iterable[str]) -> None:
        """Wake the workers that may become responsible for topics that this worker has stopped reporting."""
        self.ask_to_poll(topics, MAX_RECIPIENTS)

    def _contact(self, worker_id: str) -> _Contact:
        return self._contacts.get(worker_id) or _Contact()

    def _post(self, worker_id: str, wakeup: Wakeup) -> None:
        wakeup.sender = self._peers.own.worker_id
        self._mailbox.send(worker_id, wakeup.model_dump_json(exclude_defaults=True).encode())

    def _receive(self, message: bytes) -> None:
        try:
            wakeup = Wakeup.model_validate_json(message)
        except ValidationError:
            _log.debug("an invalid wake-up was ignored")
            return
        wakeup.effects = [one for one in wakeup.effects if is_id(one.tenant_id) and not one.staged]
        wakeup.undrained = list(filter(is_id, wakeup.undrained))
        if wakeup.is_answer:
            self._contact(wakeup.sender).unanswered_since = math.inf
        for callback in self.on_received:
            callback(wakeup)
        if wakeup.wants_answer:
            self._post(wakeup.sender, Wakeup(is_answer=True))


class Mailbox(Protocol):
    """Carries messages from one worker to another, and may lose any of them. No call blocks or raises."""

    is_open: bool
    """Whether messages can be received at the moment, as far as this worker knows."""

    def open(self, worker_id: str, on_message: Callable[[bytes], object]) -> None:
        """Start to receive a worker's messages in another thread. Further calls have no effect."""

    def send(self, worker_id: str, message: bytes) -> None:
        """Send a message to a worker."""
