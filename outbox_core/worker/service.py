"""Everything that the outbox runs in a worker's main process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.bots import observers
from outbox_core.ports.finding import Watched
from outbox_core.worker.dispatcher import Dispatcher
from outbox_core.worker.loop import Loop, Spacing
from outbox_core.worker.polls import ConsumerPolls
from outbox_core.worker.ticker import Ticker
from outbox_core.worker.watcher import Watcher

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.pruning import Pass
    from outbox_core.worker.entry_points import WorkerEntryPoints
    from outbox_core.worker.pool import Pool


class WorkerService:
    """The dispatcher, the ticks and the consumers' polls. Implements ports.hints.Hints, to wake the right one.

    `create_outbox` receives this object as its hints. A PostgreSQL-only worker has no dispatcher.
    """

    def __init__(
        self, create_outbox: Callable[[WorkerService], WorkerEntryPoints], pool: Pool, *, drain_in_pool: bool
    ) -> None:
        self.outbox = outbox = create_outbox(self)
        self._pool = pool
        self.ticker = Ticker(outbox, pool)
        self._polls = ConsumerPolls(outbox, pool)
        self._loops = [self.ticker.loop, self._polls.loop]
        self._stop_listening: Callable[[], None] = lambda: None
        self.dispatcher: Dispatcher | None = None
        settings, finder = outbox.settings, outbox.finder
        if finder is not None:
            self.dispatcher = Dispatcher(
                outbox.store, finder, outbox.runtime, pool, watch=settings.hints, drain_in_pool=drain_in_pool
            )
            self._loops += self.dispatcher.loops
        if finder is not None and settings.hints and not settings.postgres_url:
            watcher = Watcher(
                finder,
                Watched.LIFECYCLE,
                on_insert=lambda inserted: self._polls.wake(inserted.tenant_id),
                on_missed=lambda: self.ticker.receive("consumers_tick"),
                is_wanted=self._polls.is_wanted,
                is_busy=lambda: False,
                spacing=Spacing(),
            )
            self._loops.append(watcher.loop)
        self._starter = Loop("preparing the database", self._start_when_ready)

    def start(self) -> None:
        """Start in the background, once the database can be reached and has its schema."""
        self._starter.start()

    def _start_when_ready(self) -> float:
        self.outbox.require_schema()
        self._starter.stop()
        settings = self.outbox.settings
        if settings.postgres_url and settings.hints and observers.ids():
            self._stop_listening = self.outbox.watch_lifecycle(self._polls.wake)
        for loop in self._loops:
            loop.start()
        return 0.0

    def stop(self) -> None:
        """Stop every thread, and store what remains. Call this once the pool has stopped."""
        for loop in (self._starter, *self._loops):
            loop.stop()
        self._stop_listening()
        if self.dispatcher is not None:
            self.dispatcher.flush(self.outbox.settings.limits.effect_lease.total_seconds())
        self.outbox.flush_meters()

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """See the port."""
        return self.turn(tenant_id, token)

    def turn(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - the port's names
        """See the port."""
        if self.dispatcher is None or not self._pool.duties().drains:
            return False
        self.dispatcher.drainer.announce(tenant_id)
        return True

    def slice(self, tenant_id: str, token: str | None) -> bool:
        """See the port."""
        return self.tasks(tenant_id, "", token, 0.0)

    def tasks(self, tenant_id: str, queue: str, token: str | None, seconds: float) -> bool:  # noqa: ARG002 - as above
        """See the port."""
        if self.dispatcher is not None:
            self.dispatcher.claimer.announce(queue, tenant_id, seconds)
        return self.dispatcher is not None

    def unblock(self, tenant_id: str) -> None:
        """See the port."""
        if self.dispatcher is not None:
            self.dispatcher.unblock(tenant_id)

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """See the port."""
        self._polls.poll(tenant_id, consumer_id)
        return True

    def wake(self, tenant_id: str) -> bool:
        """See the port."""
        self._polls.wake(tenant_id)
        return True

    def prune_more(self, position: Pass) -> bool:
        """See the port."""
        self.ticker.continue_pruning(position)
        return True

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """See the port."""
        return self._pool.unconsumed(queues)
