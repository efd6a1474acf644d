"""The MongoDB store on the in-memory stand-in."""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from datetime import timedelta
from functools import cache
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.ids import is_id
from outbox_core.common.payload import stored_text
from outbox_core.engine.mongo.indexes import LIVE_STATES
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.store import Store
from outbox_core.engine.store.transitions_codec import MALFORMED
from outbox_core.local.memory.database import Index, MemoryDatabase
from outbox_core.local.memory.driver import Client, Database
from outbox_core.local.memory.sessions import LinkedSessions, NoSessions
from outbox_core.local.memory.tables import LAST
from outbox_core.local.memory.values import order
from outbox_core.schema.steps import STEPS, current_indexes

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.local.memory.clock import MemoryClock


class MemoryStore(Store):
    """The Store within one process. Its schema is applied already.

    Args:
        limits: the deployment's limits.
        clock: the server's clock, also used for the process if `local` is not given.
        entropy: the source of claim ids.
        local: the process's own clock.
        storage: another store's storage, shared to simulate a second process.
        after_commit: called when an application's PyMongo session has committed. Without it, sessions are refused.
    """

    def __init__(
        self,
        limits: Limits,
        *,
        clock: MemoryClock,
        entropy: Entropy,
        local: Clock | None = None,
        storage: MemoryDatabase | None = None,
        after_commit: Callable[[], None] | None = None,
    ) -> None:
        self.storage = storage or _with_schema(clock)
        database = cast("Any", Database(Client(self.storage)))
        sessions = LinkedSessions(database, clock, after_commit) if after_commit else NoSessions(database, clock)
        super().__init__(database, limits, local or clock, entropy, sessions)

    def has(self, collection: str, query: Mapping[str, Any] | None = None) -> bool:
        """Return whether any document matches a constant filter. This is far faster than a command."""
        with self.storage.lock:
            return bool(self.storage.table(collection).view(dict(query or {})))

    def due_queues(self) -> dict[str, list[str]]:
        """Return the tenants with due effects by stored queue, at a fraction of the cost of `maintenance.due_queues`.

        The default queue is "". It also has the tenants with a malformed due time in any queue.
        """
        live = {"state": {"$in": LIVE_STATES}}
        found: defaultdict[str, set[str]] = defaultdict(set)
        with self.storage.lock:
            table = self.storage.table(EFFECTS)
            now = self.storage.clock.now()
            entries = table.view(live, ["queue", "tenant_id", "not_before"])
            at = 0
            while at < len(entries):
                queue, tenant, due_at, *_, effect = entries[at]
                if due_at <= order(now):
                    found[stored_text(effect, "queue")].add(stored_text(effect, "tenant_id"))
                at = bisect_left(entries, (queue, tenant, LAST))
            for *_, effect in table.view({**live, **MALFORMED}):
                found[""].add(stored_text(effect, "tenant_id"))
        return {queue: sorted(filter(is_id, found[queue])) for queue in sorted(found)}


def _with_schema(clock: MemoryClock) -> MemoryDatabase:
    storage = MemoryDatabase(clock, schema_indexes())
    storage.tables["schema_versions"] = {step.number: {"_id": step.number} for step in STEPS}
    return storage


@cache
def schema_indexes() -> dict[str, list[Index]]:
    """Return the indexes of the current schema, by collection."""
    return {name: [_index(model.document) for model in models] for name, models in current_indexes().items()}


def _index(options: Mapping[str, Any]) -> Index:
    seconds = options.get("expireAfterSeconds")
    return Index(
        name=options["name"],
        keys=list(options["key"].items()),
        partial=options.get("partialFilterExpression", {}),
        is_unique=options.get("unique", False),
        time_to_live=None if seconds is None else timedelta(seconds=seconds),
    )
