"""The harness of the in-memory twin."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.local.memory.clock import MemoryClock
from outbox_core.local.memory.store import MemoryStore
from tests.harness.base import Document, Harness

if TYPE_CHECKING:
    from datetime import datetime, timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.engine.store.store import Store


class TwinHarness(Harness):
    """The twin on a frozen clock."""

    name = "memory"

    def __init__(self, limits: Limits | None = None, entropy: Entropy | None = None) -> None:
        super().__init__(limits, entropy)
        self.server_clock = MemoryClock(frozen=True)
        self.clock = self.server_clock
        self._twin = MemoryStore(self.limits, clock=self.server_clock, entropy=self.entropy)
        self.store = self._twin

    def _store_with(self, clock: Clock) -> Store:
        return MemoryStore(
            self.limits, clock=self.server_clock, entropy=self.entropy, local=clock, storage=self._twin.storage
        )

    def now(self) -> datetime:
        return self.server_clock.now()

    def advance(self, delta: timedelta) -> None:
        self.server_clock.advance(delta)

    def step_server_clock_back(self, delta: timedelta) -> None:
        self.server_clock.advance(-delta)

    def put_raw(self, collection: str, document: Document) -> None:
        self._twin.database[collection].replace_one({"_id": document["_id"]}, document, upsert=True)

    def remove_raw(self, collection: str, identity: object) -> None:
        assert self._twin.database[collection].delete_one({"_id": identity}).deleted_count

    def raw(self, collection: str, **equal: object) -> list[Document]:
        return sorted(self._twin.database[collection].find(equal), key=lambda document: str(document["_id"]))

    def expire_now(self) -> None:
        storage = self._twin.storage
        with storage.lock:
            for collection in storage.indexes:
                storage.expire(collection, at_once=True)
