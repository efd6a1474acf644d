"""The queues and tenants that may have due effects, and the order in which they are served."""

from __future__ import annotations

import threading
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.domain.queues import broker_queue

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from outbox_core.worker.pool import Duties


class _Rounds:
    """One queue's tenants. Each is served once before any is served again."""

    def __init__(self) -> None:
        self.this_round: dict[str, None] = {}
        self.next_round: dict[str, None] = {}


class DueWork:
    """A wrong entry costs one empty claim, and a missing one waits for the next poll. Thread-safe."""

    def __init__(self) -> None:
        self._queues: dict[str, _Rounds] = {}
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(self, queue: str, tenant_ids: Iterable[str], *, this_round: bool = False) -> None:
        """Add tenants to the end of a stored queue's next round or, if a claim passed them over, to this one."""
        with self._lock:
            for tenant_id in tenant_ids:
                rounds = self._queues.get(queue) or self._queues.setdefault(queue, _Rounds())
                if this_round:
                    rounds.next_round.pop(tenant_id, None)
                    rounds.this_round[tenant_id] = None
                elif tenant_id not in rounds.this_round:
                    rounds.next_round[tenant_id] = None

    def take(self, duties: Duties, group_size: Callable[[str], int]) -> tuple[str, list[str]] | None:
        """Remove and return the next stored queue and its next tenants. Queues that are not consumed are forgotten."""
        with self._lock:
            for queue in [queue for queue in self._queues if broker_queue(queue) not in duties.queues]:
                del self._queues[queue]
            if not self._queues:
                return None
            queue = next(iter(self._queues))
            if duties.in_order:
                queue = min(self._queues, key=lambda one: duties.queues.index(broker_queue(one)))
            rounds = self._queues.pop(queue)
            if not rounds.this_round:
                rounds.this_round, rounds.next_round = rounds.next_round, {}
            tenant_ids = list(islice(rounds.this_round, group_size(queue)))
            for tenant_id in tenant_ids:
                del rounds.this_round[tenant_id]
            if rounds.this_round or rounds.next_round:
                self._queues[queue] = rounds  # It is now the last.
            return queue, tenant_ids
