"""The MongoDB store on the in-memory stand-in."""

from __future__ import annotations

from datetime import timedelta
from functools import cache
from typing import TYPE_CHECKING, Any, cast

from outbox_core.stores.memory.database import Index, MemoryDatabase
from outbox_core.stores.memory.driver import Client, Database
from outbox_core.stores.memory.sessions import LinkedSessions, NoSessions
from outbox_core.stores.mongo.schema import STEPS, current_indexes
from outbox_core.stores.mongo.store import MongoStore

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.stores.memory.clock import MemoryClock


class MemoryStore(MongoStore):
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
