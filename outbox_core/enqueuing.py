"""The methods of `Outbox` for durable tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.adapters.mongo.async_session import in_thread
from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import Id, as_id, is_event_id, task_key
from outbox_core.domain.pause import ALL_TENANTS
from outbox_core.events.enqueue import TaskBlock, current_batch, enqueue_tasks, transaction_of
from outbox_core.hinting import hint_queue
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.domain.task import NewTask, Revoked

_KEYS_PER_REVOKE = 10_000


class Enqueuing(Wiring):
    """Stores and revokes task calls."""

    def using(self, session: object) -> TaskBlock:
        """Return a context manager in which task calls join the session's transaction.

        For an AsyncMongoClient's session, use `async with` inside the transaction.
        """
        if session is None:
            raise InvalidInputError("session: expected a pymongo session, not None")
        return TaskBlock(self._store_tasks, in_thread, session, buffered=False)

    def batch(self, session: object = None) -> TaskBlock:
        """Return a context manager that buffers task calls and stores them in bulk. It also supports `async with`.

        The calls are stored by the time the block ends, even if it raises. They are atomic only in a transaction:
        that of `session`, or the one that was current when the block began.
        """
        return TaskBlock(self._store_tasks, in_thread, session, buffered=True)

    def enqueue(self, task: NewTask, session: object = None) -> None:
        """Store a call that `DurableTask` has built, in the current batch and transaction if there are any."""
        within, batch = transaction_of(session), current_batch.get()
        if batch is None or not batch.add(self._store_tasks, task, within):
            self._store_tasks([task], within)

    def _store_tasks(self, tasks: Sequence[NewTask], within: object) -> None:
        enqueue_tasks(self.store, self.runtime, tasks, within)

    def revoke(self, *task_ids: Id, tenant: Id | None = None) -> Sequence[Revoked]:
        """Revoke unfinished tasks of one tenant, or of any, and return them. A claimed task may still run once."""
        valid = [task_id for task_id in map(as_id, task_ids) if is_event_id(task_id)]
        if not valid or self._process.store is None:
            return []
        # First, for the steps of a chain that are not stored yet.
        scope = ALL_TENANTS if tenant is None else self.tenant(tenant).tenant_id
        self.store.maintenance.remember_revoked([task_key(scope, task_id) for task_id in valid])
        tenants = self.store.maintenance.unfinished_tenants() if tenant is None else [as_id(tenant)]
        size = max(1, _KEYS_PER_REVOKE // len(valid))
        groups = (self.store.group(tenants[start : start + size]) for start in range(0, len(tenants), size))
        revoked = [task for group in groups for task in group.effects.revoke(valid)]
        for task in revoked:
            hint_queue(self.runtime, task.tenant_id, task.queue)
        return revoked
