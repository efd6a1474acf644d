"""In-memory ordering keys."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.effects.model import Unblocked
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import UNBLOCK, State
from outbox_core.stores.memory.effects.rows import apply_edge

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from outbox_core.effects.model import NewTask
    from outbox_core.stores.memory.database import Document, MemoryDatabase, MemoryTransaction

_EFFECTS = "trigger_effects"


class OrderedRows:
    """Passes each ordering key to its next effect."""

    _database: MemoryDatabase
    _tenant_id: str

    def unblock(self, effect_ids: Collection[str] = ()) -> Unblocked:
        with self._database.lock:
            changed = [row for row in self._with(key_changed=True) if not effect_ids or row["_id"] in effect_ids]
            queues = set()
            for row in changed:
                self._database.put(_EFFECTS, {name: row[name] for name in row if name != "key_changed"})
            for key in {row["ordering_key"] for row in changed}:
                if not self.key_holder(key) and (blocked := self._with(ordering_key=key, state=State.BLOCKED)):
                    first = min(blocked, key=lambda row: (row["position"], row["_id"]))
                    now = self._database.clock.now()
                    self._database.put(_EFFECTS, apply_edge(first, UNBLOCK, now, TransitionValues()))
                    queues.add(first.get("queue") or "")
        return Unblocked(frozenset(queues), more=False)

    def key_holder(self, key: str) -> Mapping[str, Any] | None:
        with self._database.lock:
            holders = self._with(ordering_key=key, key_held=True)
        return next(({"_id": row["_id"], "state": row["state"]} for row in holders), None)

    def _position(self, task: NewTask, opened: MemoryTransaction | None) -> int:
        if task.key is None:
            return 0
        key = join_key(self._tenant_id, task.key.name)
        last: int = (self._database.get("ordering_keys", key, opened) or {"last": 0})["last"]
        self._database.put("ordering_keys", {"_id": key, "tenant_id": self._tenant_id, "last": last + 1}, opened)
        return last

    def _with(self, **fields: object) -> list[Document]:
        wanted = {"tenant_id": self._tenant_id, **fields}.items()
        return [row for row in self._database.documents(_EFFECTS).values() if wanted <= row.items()]
