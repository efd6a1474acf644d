"""Move stored tasks, and combine the parts of `MongoTenantTasks`."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.operations.tasks.store.erasing import ErasingTasks
from outbox_core.operations.tasks.store.retention import ChordBodies, ExpiringTasks
from outbox_core.operations.tasks.store.signals import ErasingSignals
from outbox_core.tasks.store.ended import DONE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.stored import StoredEffect


class MongoTenantTasks(ErasingTasks, ErasingSignals, ExpiringTasks, ChordBodies):
    """`rows` are tasks as they were read earlier. Every call can be repeated, and may raise TransientError."""

    def move(self, rows: Sequence[StoredEffect], queue: str, transaction: Transaction) -> int:
        """Move those that are neither claimed nor done, and return their number. They keep their limits."""
        by_queue = defaultdict(list)
        for row in rows:
            by_queue[str(row.queue.unparked), row.is_match].append(row)
        moved = 0
        for (old, is_match), some in by_queue.items():
            in_old = one_queue(old, "", with_parked=True)
            query = {**self._with_ids(some), "queue": in_old, "state": {"$nin": [State.CLAIMED.value, DONE]}}
            fields = {"queue": str(replace(StoredQueue.parse(old), name=queue)) or None}
            if is_match:
                fields["moved_to"] = queue
            update = {"$set": fields, "$unset": {LINE: ""}}  # A line belongs to one stored queue.
            with translated():
                moved += self._effects.update_many(
                    query, update, hint=BY_ID, session=transaction.session
                ).modified_count
        return moved
