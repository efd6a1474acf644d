"""Insert new effects as already claimed, if the worker that creates them has free processes.

This applies to follow-on tasks, which are stored with an outcome (such as the next task of a chain), and to the effects
of a drain.
"""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.messages import Claimed
from outbox_core.engine.model.effect import Claim, Effect, Holder
from outbox_core.engine.run.jobs import new_job
from outbox_core.engine.settle.starting import Start

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.dispatch.claimer import Claimer
    from outbox_core.engine.dispatch.poller import Poller
    from outbox_core.engine.model.work_kind import Startable, WorkKind
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs


@dataclass
class DirectInsert:
    """An insert in which some effects are stored as claimed. The caller fills in the fields from `effects` on."""

    holder: Holder
    """The claim id, worker and lease to store in each claimed effect."""
    claim: Claim
    room: int
    """How many effects may be stored with the holder."""
    effects: Sequence[Effect] = ()
    """The effects that were sent with the holder."""
    new_ids: frozenset[str] = frozenset()
    """The ids of the effects that this insert is known to have stored."""
    finished_ids: frozenset[str] = frozenset()
    """The ids of the effects that have already run, and so are not started."""
    known: Mapping[str, object] = field(default_factory=dict)
    """See `Accepting.known`."""


class DirectClaims:
    """Stores new effects as claimed by this worker, so that they need no announcement and no claim.

    If the worker dies after the insert, the effect is reclaimed as after any other claim.
    """

    def __init__(
        self,
        claimer: Claimer,
        poller: Poller,
        now: Callable[[], datetime],
        held: HeldJobs,
        runtime: EngineRuntime,
        pool: Pool,
    ) -> None:
        self._claimer = claimer
        self._poller = poller
        self._now = now
        self._held = held
        self._runtime = runtime
        self._pool = pool

    @contextmanager
    def starting(self, tasks: Sequence[Startable]) -> Iterator[Start]:
        """Choose the follow-on tasks that the block may store as claimed, and start the stored ones after it.

        None is chosen if the tasks differ in queue or priority, because only an ordinary claim puts them in order.
        """
        may_start = self._poller.knows_no_paused_tenant()
        startable = [task for task in tasks if may_start and self.can_start(task)]
        if len({(task.work.queue, task.rank) for task in startable}) != 1:  # Claims keep their order.
            yield Start()
            return
        with self.claiming(len(startable), self._runtime.clock.monotonic(), self._now()) as direct:
            start = Start({task.task_id: direct.holder for task in startable[: direct.room]})
            try:
                yield start
            finally:
                direct.effects = start.claimed
            direct.new_ids = frozenset(effect.effect_id for effect in start.claimed)

    def can_start(self, task: Startable) -> bool:
        """Return whether this worker has the task and consumes its queue, and needs no permit for it."""
        work = task.work
        is_served = work.queue in self._pool.duties().queues and self._runtime.tasks.get(work.bot_id) is not None
        return is_served and not (self._runtime.limits.tenant_slots or self.is_slowed(work))

    def is_slowed(self, work: WorkKind) -> bool:
        """Return whether claims of the work are delayed, because too many of its outcomes are unwritten."""
        return work in self._held.slowdown().kinds

    @contextmanager
    def claiming(self, wanted: int, started_at: float, now: datetime) -> Iterator[DirectInsert]:
        """Reserve room for up to `wanted` effects that the block inserts as claimed, and start them after it.

        Only the effects in `new_ids` start. The others are released, because a failed or repeated insert may have
        stored them too. The lease counts from `now`, which is `started_at` on the monotonic clock.
        """
        runtime = self._runtime
        lease = runtime.limits.effect_lease
        holder = Holder(runtime.entropy.token(), runtime.worker, now + lease)
        lease_ends = started_at + lease.total_seconds()
        claim = Claim(
            claim_id=holder.claim_id,
            worker=holder.worker,
            effects=(),
            claimed_at=now,
            lease_ends=lease_ends,
            more=False,
        )
        direct = DirectInsert(holder, claim, self._claimer.take_room(wanted))
        try:
            yield direct
        finally:
            unclear = [new_job(runtime, claim, one) for one in direct.effects if one.effect_id not in direct.new_ids]
            self._held.add(unclear)
            self._held.give_up(unclear)
            to_run = direct.new_ids - direct.finished_ids
            effects = tuple(effect for effect in direct.effects if effect.effect_id in to_run)
            if direct.room:
                self._claimer.post_claimed(Claimed(direct.room, replace(claim, effects=effects), direct.known))
