"""The MongoDB store on the in-memory stand-in."""

from __future__ import annotations

from datetime import timedelta
from functools import cache
from typing import TYPE_CHECKING, Any, NoReturn, cast

from outbox_core.errors import InvalidInputError
from outbox_core.stores.memory.database import Index, MemoryDatabase
from outbox_core.stores.memory.driver import Client, Database
from outbox_core.stores.mongo.schema import STEPS, current_indexes
from outbox_core.stores.mongo.sessions import CallersSessions
from outbox_core.stores.mongo.store import MongoStore

if TYPE_CHECKING:
    from collections.abc import Mapping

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
    """

    def __init__(
        self,
        limits: Limits,
        *,
        clock: MemoryClock,
        entropy: Entropy,
        local: Clock | None = None,
        storage: MemoryDatabase | None = None,
    ) -> None:
        self.storage = storage or _with_schema(clock)
        database = cast("Any", Database(Client(self.storage)))
        super().__init__(database, limits, local or clock, entropy, _NoSessions(database, clock))


class _NoSessions(CallersSessions):
    def validate(self, session: object) -> NoReturn:
        raise InvalidInputError(
            f"session: the in-memory store does not support sessions, got {type(session).__name__}; "
            "append with run_in_transaction, or in a bot with run.transaction.append"
        )


def _with_schema(clock: MemoryClock) -> MemoryDatabase:
    storage = MemoryDatabase(clock, _indexes())
    storage.tables["schema_versions"] = {step.number: {"_id": step.number} for step in STEPS}
    return storage


@cache
def _indexes() -> dict[str, list[Index]]:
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
