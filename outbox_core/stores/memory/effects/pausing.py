"""Pausing and resuming the effects of a subscription."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING

from outbox_core.effects import states as lifecycle
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import State
from outbox_core.stores.memory.effects.rows import apply_edge, due_time

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.effects.states import Edge
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_EFFECTS = "trigger_effects"
_NEVER = datetime.min.replace(tzinfo=UTC)


class PausedRows:
    """Pauses and resumes a tenant's effects."""

    _database: MemoryDatabase
    _tenant_id: str

    def pause_due(self, sub_ids: Collection[str], limit: int) -> int:
        with self._database.lock:
            now = self._database.clock.now()
            due = [row for row in self._in(State.PENDING) if (at := due_time(row)) is not None and at <= now]
            found = [row for row in sorted(due, key=_since)[:limit] if row.get("sub_id") in sub_ids]
            return self._take(lifecycle.PAUSE_DUE, found, now)

    def resume(self, sub_id: str, limit: int, but: Collection[str] = ()) -> int:
        with self._database.lock:
            held = [row for row in self._in(State.PAUSED) if row.get("sub_id") == sub_id]
            waiting = sorted((row for row in held if row.get("bot_id") not in but), key=_since)
            return self._take(lifecycle.RESUME, waiting[:limit], self._database.clock.now())

    def _take(self, edge: Edge, rows: Sequence[Document], now: datetime) -> int:
        for row in rows:
            self._database.put(_EFFECTS, apply_edge(row, edge, now, TransitionValues()))
        return len(rows)

    def _in(self, state: State) -> list[Document]:
        rows = self._database.documents(_EFFECTS).values()
        return [row for row in rows if (row.get("tenant_id"), row.get("state")) == (self._tenant_id, state)]


def _since(row: Document) -> datetime:
    due = row.get("not_before")
    return due if isinstance(due, datetime) else _NEVER
