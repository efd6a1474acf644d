"""Effect queries for audits, and repair of missing effects."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import dead_event_key, join_key, require_own
from outbox_core.effects.dead_letters import REPAIRED
from outbox_core.effects.store import CreatedEffect
from outbox_core.errors import ContentionError
from outbox_core.stores.memory.audit import MemoryAuditLog
from outbox_core.stores.memory.documents import Fields, attributes_of, document_id, storable_document
from outbox_core.stores.memory.effects.rows import new_document
from outbox_core.stores.memory.transactions import inside

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.effects.model import Attributes, NewEffect
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_EFFECTS = "trigger_effects"


class AuditedRows:
    """Reads effects by key and recreates missing ones."""

    _database: MemoryDatabase
    _tenant_id: str

    def made(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[CreatedEffect]:
        prefixes = tuple(join_key(self._tenant_id, event_id, "") for event_id in event_ids)
        dead = {dead_event_key(self._tenant_id, named) for named in document_ids}
        with self._database.lock:
            found = [row for row in self._by_key() if str(row["_id"]).startswith(prefixes) or row["_id"] in dead]
        return [_made(row) for row in found]

    def walk(self, after: str, limit: int) -> Sequence[CreatedEffect]:
        prefix = join_key(self._tenant_id, "")
        with self._database.lock:
            own = [row for row in self._by_key() if str(row["_id"]).startswith(prefix) and str(row["_id"]) > after]
        return [_made({**row, "attributes": None}) for row in own[:limit]]

    def restore(
        self, transaction: Transaction, effects: Sequence[NewEffect], now: datetime, said: OperatorRequest
    ) -> frozenset[str]:
        opened, audit = inside(transaction), MemoryAuditLog(self._database, self._tenant_id)
        made: set[str] = set()
        with self._database.lock:
            for effect in effects:
                require_own(self._tenant_id, effect.tenant_id, "an effect")
                key = effect.effect_id
                what = join_key(key, said.operation)
                audited = self._database.get("run_audit", join_key(self._tenant_id, REPAIRED, what), opened) is not None
                if audited:
                    made.add(key)
                if self._database.get(_EFFECTS, key, opened) is not None:
                    continue
                if self._database.insert(_EFFECTS, _restored(effect, now, said), opened) is not None:
                    raise ContentionError("an effect was created concurrently")
                detail: dict[str, str | int] = {
                    "event_id": effect.event_id,
                    "seq": effect.seq,
                    "operation": said.operation,
                }
                if not audited:
                    audit.write(REPAIRED, key, what, said.by, said.why, detail, opened)
                made.add(key)
        return frozenset(made)

    def _by_key(self) -> Sequence[Document]:
        own = [row for row in self._database.documents(_EFFECTS).values() if row.get("tenant_id") == self._tenant_id]
        return sorted(own, key=lambda row: str(row["_id"]))


def _restored(effect: NewEffect, now: datetime, said: OperatorRequest) -> Document:
    entry = {"edge": effect.birth.name, "at": now, "by": said.by, "why": said.why, "operation": said.operation}
    return storable_document({**new_document(effect, now), "history": [entry]})


def _made(row: Document) -> CreatedEffect:
    seq = row.get("seq")
    return CreatedEffect(
        effect_id=document_id(row),
        seq=seq if isinstance(seq, int) and not isinstance(seq, bool) else None,
        event_id=_text(row, "event_id"),
        kind=_text(row, "kind"),
        sub_id=_text(row, "sub_id"),
        attributes=_attributes(row.get("attributes")),
    )


def _text(row: Document, name: str) -> str:
    value = row.get(name)
    return value if isinstance(value, str) else ""


def _attributes(stored: object) -> Attributes | None:
    try:
        return attributes_of(Fields(stored))
    except ValueError:
        return None
