"""Keep track of the effects that are due, or will be before the worker's next poll.

A turn is the chance of some tenants of one stored queue to be claimed for. Queues take turns, and so do the tenants of
each queue, so that no backlog keeps other work waiting. There can be thousands of queues for webhook endpoints, so no
two of them follow each other while another queue waits.
"""

from __future__ import annotations

import heapq
import math
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.limits import MAX_CLAIM_BATCH
from outbox_core.engine.model.stored_queues import StoredQueue

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.effect import Claim, DueEffect
    from outbox_core.engine.run.pool import Duties


@dataclass(frozen=True, slots=True)
class Turn:
    """The tenants of a stored queue that are served next, and what is known about their due effects."""

    queue: str
    tenant_ids: list[str]
    announced: Sequence[DueEffect]
    """The effects that can be claimed by id. There are none if a tenant has a backlog."""
    has_backlog: bool
    """Whether a tenant may have due effects whose ids are unknown."""
    has_freed_permit: bool
    """Whether a tenant is in the turn only because a permit was freed."""

    @property
    def has_only_freed_permits(self) -> bool:
        """Whether every tenant is in the turn only because a permit was freed."""
        return not self.has_backlog and not self.announced


@dataclass(slots=True)
class _TenantWork:
    """The reasons for which a tenant waits for a turn."""

    has_backlog: bool = False
    """Whether it may have due effects whose ids are unknown."""
    has_only_freed_permit: bool = False
    """Whether a permit was freed, and no effect is known to be due."""
    announced: dict[str, DueEffect] = field(default_factory=dict)
    """Its new effects by id, in the order of their announcements."""


class _Rounds:
    """The waiting tenants of one stored queue. Each is served once before any is served again."""

    def __init__(self) -> None:
        self.this_round: dict[str, _TenantWork] = {}
        self.next_round: dict[str, _TenantWork] = {}

    def round_of(self, tenant_id: str) -> dict[str, _TenantWork]:
        """Return the round in which a tenant waits, or which it would join."""
        return self.this_round if tenant_id in self.this_round else self.next_round


class DueWork:
    """The stored queues and tenants that probably have due effects, in the order of their turns.

    It need not be exact. A wrong entry costs one empty claim, and the next poll adds a missing one.
    """

    def __init__(self) -> None:
        self._queues: dict[str, _Rounds] = {}
        self._served_endpoint = False

    def __bool__(self) -> bool:
        return bool(self._queues)

    def __contains__(self, queue: str) -> bool:
        return queue in self._queues

    def add(self, queue: str, tenant_ids: Iterable[str], *, this_round: bool = False) -> None:
        """Add tenants with a backlog to a stored queue's next round, or to `this_round` if a claim has skipped them."""
        for tenant_id in tenant_ids:
            rounds = self._rounds(queue)
            if this_round or tenant_id in rounds.this_round:
                rounds.next_round.pop(tenant_id, None)
                rounds.this_round[tenant_id] = _TenantWork(has_backlog=True)
            else:
                rounds.next_round[tenant_id] = _TenantWork(has_backlog=True)

    def add_again(self, queue: str, tenant_ids: Sequence[str], claim: Claim | None) -> None:
        """Add tenants that may have more due effects after a claim. The ones that it has not served come first."""
        served = {effect.tenant_id for effect in claim.effects} if claim else set()
        self.add(queue, [tenant_id for tenant_id in tenant_ids if tenant_id not in served], this_round=True)
        self.add(queue, [tenant_id for tenant_id in tenant_ids if tenant_id in served])

    def tenants(self, queue: str) -> list[str]:
        """Return the tenants that wait for a turn in a stored queue, in order."""
        rounds = self._queues.get(queue) or _Rounds()
        return [*rounds.this_round, *rounds.next_round]

    def add_effect(self, effect: DueEffect) -> None:
        """Add a new effect. Its id is discarded if the tenant has a backlog, which the effect must not overtake."""
        work = self._add_tenant(effect.queue, effect.tenant_id)
        work.has_only_freed_permit = False
        if not work.has_backlog:
            work.announced[effect.effect_id] = effect

    def add_freed_permit(self, queue: str, tenant_id: str) -> None:
        """Add a tenant whose effects may have been refused the permit that is now free."""
        work = self._add_tenant(queue, tenant_id)
        work.has_only_freed_permit = not work.has_backlog and not work.announced

    def _add_tenant(self, queue: str, tenant_id: str) -> _TenantWork:
        """Make a tenant wait for a turn. If its announced effects already fill a claim, they become a backlog."""
        tenants = self._rounds(queue).round_of(tenant_id)
        if tenant_id not in tenants:
            tenants[tenant_id] = _TenantWork()
        elif len(tenants[tenant_id].announced) >= MAX_CLAIM_BATCH:
            tenants[tenant_id] = _TenantWork(has_backlog=True)
        return tenants[tenant_id]

    def _rounds(self, queue: str) -> _Rounds:
        if queue not in self._queues:
            self._queues[queue] = _Rounds()
        return self._queues[queue]

    def first_queue(self, duties: Duties) -> str | None:
        """Return the stored queue whose turn is next. Queues that are not consumed are forgotten."""
        for queue in [queue for queue in self._queues if StoredQueue.parse(queue).name not in duties.queues]:
            del self._queues[queue]
        others = (one for one in self._queues if not StoredQueue.parse(one).endpoint)
        queues = chain(others if self._served_endpoint else (), self._queues)
        if duties.in_order:
            return min(queues, key=lambda one: duties.queues.index(StoredQueue.parse(one).name), default=None)
        return next(queues, None)

    def has_tenant(self, queue: str, tenant_id: str) -> bool:
        """Return whether a tenant waits for a turn in a stored queue."""
        rounds = self._queues.get(queue)
        return rounds is not None and (tenant_id in rounds.this_round or tenant_id in rounds.next_round)

    def take(self, queue: str, group_size: int) -> Turn:
        """Remove and return a stored queue's next turn."""
        rounds = self._queues[queue]
        if not rounds.this_round:
            rounds.this_round, rounds.next_round = rounds.next_round, {}
        return self.take_tenants(queue, list(islice(rounds.this_round, group_size)))

    def take_tenants(self, queue: str, tenant_ids: list[str]) -> Turn:
        """Remove the given tenants, which must be waiting, and return them as a turn."""
        rounds = self._queues.pop(queue)
        self._served_endpoint = bool(StoredQueue.parse(queue).endpoint)
        has_backlog = False
        has_freed_permit = False
        announced: dict[str, DueEffect] = {}
        for tenant_id in tenant_ids:
            work = rounds.round_of(tenant_id).pop(tenant_id)
            has_backlog |= work.has_backlog
            has_freed_permit |= work.has_only_freed_permit
            announced.update(work.announced)
        if rounds.this_round or rounds.next_round:
            self._queues[queue] = rounds  # It is now the last.
        if has_backlog:
            announced.clear()
        return Turn(queue, tenant_ids, list(announced.values()), has_backlog, has_freed_permit)


class _Timer(NamedTuple):
    ends_at: float
    queue: str
    tenant_id: str


class Timers:
    """Timers for the stored queues and tenants whose effects come due soon."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._heap: list[_Timer] = []
        self._known: dict[Hashable, float] = {}

    def add(self, queue: str, tenant_id: str, delay_s: float, cause: Hashable = None) -> None:
        """Set a timer, unless the tenant has one in this queue for the same `cause`."""
        now = self._clock.monotonic()
        if cause is not None:
            if (queue, tenant_id, cause) in self._known:
                return
            self._known[queue, tenant_id, cause] = now + delay_s
        heapq.heappush(self._heap, _Timer(now + delay_s, queue, tenant_id))

    def take(self) -> list[tuple[str, str]]:
        """Remove and return the stored queues and tenants of the timers that have ended."""
        now = self._clock.monotonic()
        ended = []
        while self._heap and self._heap[0].ends_at <= now:
            timer = heapq.heappop(self._heap)
            ended.append((timer.queue, timer.tenant_id))
        if ended:
            self._known = {key: at for key, at in self._known.items() if at > now}
        return ended

    def wait_s(self) -> float:
        """Return the time until the next timer ends."""
        return self._heap[0].ends_at - self._clock.monotonic() if self._heap else math.inf
