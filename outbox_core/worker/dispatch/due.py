"""What a worker knows about the effects that are due, or will be before its next poll."""

from __future__ import annotations

import heapq
import math
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_CLAIM_BATCH, MAX_SHARED_TENANTS
from outbox_core.effects.flow import broker_queue

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Mapping, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.effects.model import Claim
    from outbox_core.worker.pool import Duties

    Tenants = dict[str, dict[str, bool] | None]
    """Each tenant's announced ids in order, and whether they are unique tasks, or None if it may have other effects."""


@dataclass(frozen=True, slots=True)
class Turn:
    """The tenants of a stored queue that are served next, and the ids of their due effects if all are known."""

    queue: str
    tenant_ids: list[str]
    effect_ids: Mapping[str, bool] | None
    has_freed_permit: bool


class _Rounds:
    """One queue's tenants. Each is served once before any is served again."""

    def __init__(self) -> None:
        self.this_round: Tenants = {}
        self.next_round: Tenants = {}


class DueWork:
    """A wrong entry costs one empty claim, and a missing one waits for the next poll."""

    def __init__(self) -> None:
        self._queues: dict[str, _Rounds] = {}

    def __bool__(self) -> bool:
        return bool(self._queues)

    def __contains__(self, queue: str) -> bool:
        return queue in self._queues

    def add(self, queue: str, tenant_ids: Iterable[str], *, this_round: bool = False) -> None:
        """Add tenants to the end of a stored queue's next round or, if a claim passed them over, to this one."""
        for tenant_id in tenant_ids:
            rounds = self._rounds(queue)
            if this_round or tenant_id in rounds.this_round:
                rounds.next_round.pop(tenant_id, None)
                rounds.this_round[tenant_id] = None
            else:
                rounds.next_round[tenant_id] = None

    def add_again(self, queue: str, tenant_ids: Sequence[str], claim: Claim | None) -> None:
        """Add tenants that may have more. Those that the claim has not served come first."""
        served = {effect.tenant_id for effect in claim.effects} if claim else set()
        self.add(queue, [tenant_id for tenant_id in tenant_ids if tenant_id not in served], this_round=True)
        self.add(queue, [tenant_id for tenant_id in tenant_ids if tenant_id in served])

    def add_effects(self, queue: str, tenant_id: str, effect_ids: Mapping[str, bool]) -> None:
        """Add new effects. Their ids are of no use if the tenant has a backlog, which they must not overtake."""
        rounds = self._rounds(queue)
        tenants = rounds.this_round if tenant_id in rounds.this_round else rounds.next_round
        known = tenants.setdefault(tenant_id, {})
        if known is None or len(known) >= MAX_CLAIM_BATCH:
            tenants[tenant_id] = None
        else:
            known.update(effect_ids)

    def _rounds(self, queue: str) -> _Rounds:
        return self._queues.get(queue) or self._queues.setdefault(queue, _Rounds())

    def newest(self, queue: str) -> list[str]:
        """Return the tenants that were last added to a stored queue."""
        rounds = self._queues.get(queue) or _Rounds()
        return [*rounds.this_round, *rounds.next_round][-MAX_SHARED_TENANTS:]

    def first_queue(self, duties: Duties) -> str | None:
        """Return the stored queue whose turn is next. Queues that are not consumed are forgotten."""
        for queue in [queue for queue in self._queues if broker_queue(queue) not in duties.queues]:
            del self._queues[queue]
        if duties.in_order:
            return min(self._queues, key=lambda one: duties.queues.index(broker_queue(one)), default=None)
        return next(iter(self._queues), None)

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
        """Remove and return a turn of tenants that wait for one."""
        rounds = self._queues.pop(queue)
        known = [(rounds.this_round if one in rounds.this_round else rounds.next_round).pop(one) for one in tenant_ids]
        if rounds.this_round or rounds.next_round:
            self._queues[queue] = rounds  # It is now the last.
        effect_ids = {effect_id: is_unique for ids in known if ids for effect_id, is_unique in ids.items()}
        return Turn(queue, tenant_ids, None if None in known else effect_ids, has_freed_permit={} in known)


class Timers:
    """The stored queues and tenants whose effects come due soon."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._heap: list[tuple[float, str, str]] = []
        self._known: dict[Hashable, float] = {}

    def add(self, queue: str, tenant_id: str, delay_s: float, due: Hashable = None) -> None:
        """Set a timer, unless the tenant has one in this queue for the same `due`."""
        now = self._clock.monotonic()
        if due is not None:
            if (queue, tenant_id, due) in self._known:
                return
            self._known[queue, tenant_id, due] = now + delay_s
        heapq.heappush(self._heap, (now + delay_s, queue, tenant_id))

    def take(self) -> list[tuple[str, str]]:
        """Remove and return the stored queues and tenants of the timers that have ended."""
        now = self._clock.monotonic()
        ended = []
        while self._heap and self._heap[0][0] <= now:
            ended.append(heapq.heappop(self._heap)[1:])
        if ended:
            self._known = {key: at for key, at in self._known.items() if at > now}
        return ended

    def wait_s(self) -> float:
        """Return the time until the next timer ends."""
        return self._heap[0][0] - self._clock.monotonic() if self._heap else math.inf
