"""Tell a worker's claimer about due effects, from its share of the announcements and from its polls."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

from outbox_core.effects.flow import broker_queue, limited_bot
from outbox_core.effects.model import DueEffect
from outbox_core.stores.mongo.announcing import Watched
from outbox_core.worker.celery.beat import TICKS_SUFFIX
from outbox_core.worker.dispatch.messages import Expected, Found, OthersPolled
from outbox_core.worker.dispatch.peers import EVENTS, queue_topic
from outbox_core.worker.dispatch.watcher import Watcher
from outbox_core.worker.loop import POLL_S

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.effects.hints import Hints
    from outbox_core.effects.workers import Share
    from outbox_core.stores.mongo.announcing import Announcing, Inserted, QueueShares
    from outbox_core.stores.mongo.polling import Polled, Waiting
    from outbox_core.worker.dispatch.claimer import Claimer
    from outbox_core.worker.dispatch.peers import Peers
    from outbox_core.worker.dispatch.poller import Poller
    from outbox_core.worker.dispatch.staged import StagedRelay
    from outbox_core.worker.dispatch.unblocker import Unblocker
    from outbox_core.worker.pool import Pool


class InsertHints:
    """The hints of a drain or a relay. It passes new effects to `on_stored`, because change streams announce them."""

    def __init__(self, hints: Hints, on_stored: Callable[[str, str, float], None]) -> None:
        self._hints = hints
        self._on_stored = on_stored

    def __getattr__(self, name: str) -> Any:
        return getattr(self._hints, name)

    def due(self, effect: DueEffect) -> None:
        """Announce one effect. No stream announces that it has taken its ordering key."""
        if effect.took_key and (send := getattr(self._hints, "due", None)):
            send(effect)
        else:
            self._on_stored(effect.queue, effect.tenant_id, effect.delay_s)

    def slice(self, tenant_id: str, token: str | None) -> bool:
        """Announce effects in the default queue."""
        return self.tasks(tenant_id, "", token, 0.0)

    def tasks(self, tenant_id: str, queue: str, token: str | None, seconds: float) -> bool:  # noqa: ARG002 - the names in Hints
        """Announce effects that are due in a stored queue after a delay."""
        self._on_stored(queue, tenant_id, seconds)
        return True


class _Shares(NamedTuple):
    """What a worker listens for: a share of each of its queues, and of the tenants that stage events."""

    queues: QueueShares
    events: Share | None


class QueueListener:
    """Leaves an effect that has only just become due to the worker whose share it is in."""

    def __init__(  # noqa: PLR0913 - the dispatcher's parts
        self,
        announcing: Announcing,
        pool: Pool,
        peers: Peers,
        poller: Poller,
        claimer: Claimer,
        unblocker: Unblocker,
        relay: StagedRelay,
        *,
        watch: bool,
    ) -> None:
        self._pool = pool
        self._peers = peers
        self._poller = poller
        self._claimer = claimer
        self._unblocker = unblocker
        self._relay = relay
        self._watch = watch
        self.watcher = Watcher(
            Watched.EFFECTS,
            select=self._shares,
            watch=lambda shares: announcing.watch_effects(shares.queues, shares.events),
            on_insert=self._note_insert,
            on_missed=poller.poll_now,
            is_busy=lambda: bool(claimer.planner.due),
            spacing=claimer.planner.spacing.follower(),
        )
        peers.offer(self._topics)
        peers.on_update.append(self.watcher.follow)
        poller.on_waiting = self._note_waiting

    def _queues(self) -> list[str]:
        queues = () if self._pool.is_stopping() else self._pool.duties().queues
        return [queue for queue in queues if not queue.endswith(TICKS_SUFFIX)]

    def _topics(self) -> list[str]:
        return list(map(queue_topic, self._queues())) if self._watch and not self.watcher.refused else []

    def _shares(self) -> _Shares | None:
        shares: dict[Share, list[str]] = defaultdict(list)
        for queue in sorted(self._queues()):
            if share := self._peers.share(queue_topic(queue)):
                shares[share].append(queue)
        events = None if self._pool.is_stopping() else self._peers.share(EVENTS, needs_process=False)
        return _Shares(shares, events) if shares or events else None

    def _is_watched(self, queue: str) -> bool:
        return bool(self._peers.listeners(queue_topic(broker_queue(queue))))

    def _note_insert(self, inserted: Inserted) -> None:
        if inserted.overflow:
            if not self._claimer.planner.capacity.backlog or not self._claimer.planner.due:
                self._poller.poll_now()
        elif inserted.staged:
            self._relay.announce(inserted.staged)
        elif inserted.blocked:
            self._unblocker.add(inserted.tenant_id)
        else:
            self._claimer.post(
                DueEffect(inserted.tenant_id, inserted.queue, inserted.delay_s, inserted.effect_id, inserted.is_unique)
            )

    def note_stored(self, queue: str, tenant_id: str, delay_s: float) -> None:
        """Note an effect that this worker has inserted. A poll follows, in case its announcement is late."""
        if self._is_watched(queue):
            self._poller.poll_within(2 * self._poller.patience_s)
        else:
            self._claimer.post(DueEffect(tenant_id, queue, delay_s))

    def _note_waiting(self, waiting: Sequence[Waiting], thorough: bool) -> None:  # noqa: FBT001 - a callback
        due: dict[str, list[str]] = defaultdict(list)
        for one in sorted(waiting, key=lambda one: one.delay_s):
            watched = self._is_watched(one.queue)
            if one.delay_s > 0:
                if not watched or self._is_own(one):
                    self._claimer.post(Expected(DueEffect(one.tenant_id, one.queue, one.delay_s), one.not_before))
            elif thorough or not watched or _overdue_s(one) >= self._poller.patience_s:
                due[one.queue].append(one.tenant_id)
        for queue, tenant_ids in due.items():
            self._claimer.post(Found(queue, tenant_ids))

    def note_polled(self, polled: Polled) -> None:
        """Decide whether work can be left to other workers. It cannot if they do not take it."""
        free_queues = set(filter(self._has_free_listener, self._queues()))
        overdue = any(_overdue_s(one) > POLL_S and not limited_bot(one.queue) for one in polled.waiting)
        unserved = any(broker_queue(one.queue) not in free_queues for one in polled.waiting)
        backlog = polled.cut_at is not None and bool(polled.waiting)
        needed = overdue or unserved or backlog or not free_queues
        self._claimer.post(OthersPolled(free_queues, needed))

    def _is_own(self, waiting: Waiting) -> bool:
        """Effects that come due are divided by their tenant and time, which the poll reads from the index."""
        share = self._peers.share(queue_topic(broker_queue(waiting.queue)))
        return share is not None and share.covers(crc32(f"{waiting.tenant_id}{waiting.not_before}".encode()))

    def _has_free_listener(self, queue: str) -> bool:
        return not all(peer.full for peer in self._peers.others(queue_topic(queue)))


def _overdue_s(waiting: Waiting) -> float:
    """Return for how long an effect has been due."""
    return max(0.0, -waiting.delay_s)
