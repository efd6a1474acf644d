"""Wake other workers through the broker, and keep track of which of them answer.

A wake-up is only a hint. Its receiver claims from MongoDB as usual, so one that is lost, late or forged does no harm.
"""

from __future__ import annotations

import logging
import math
from collections import deque
from dataclasses import dataclass
from itertools import count
from typing import TYPE_CHECKING

from pydantic import BaseModel, ValidationError

from outbox_core.common.ids import is_id
from outbox_core.engine.dispatch.peers import MAX_RECIPIENTS, Peers
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S
from outbox_core.engine.store.announcing import Inserted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.mailbox import Mailbox
    from outbox_core.engine.model.workers import Peer


_log = logging.getLogger("outbox.dispatcher")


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
