"""Reads of workflows in the in-memory store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.memory.expressions import select
from outbox_core.stores.workflows import BaseWorkflowReads

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryWorkflows(BaseWorkflowReads):
    """`WorkflowReads` in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def _find(
        self, collection: str, query: Mapping[str, Any], fields: Sequence[str], _hint: str, limit: int = 0
    ) -> Sequence[Mapping[str, Any]]:
        listed = {name: set(term["$in"]) for name, term in query.items() if isinstance(term, dict) and "$in" in term}
        others = {name: term for name, term in query.items() if name not in listed}
        with self._database.lock:
            documents = {
                key: document
                for key, document in self._database.documents(collection).items()
                if all(_has_any(document.get(name), wanted) for name, wanted in listed.items())
            }
            found = select(documents, others, self._database.clock.now())
        return [{name: one[name] for name in fields if name in one} for one in found[: limit or None]]

    def _newest(self, query: Mapping[str, Any], fields: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        return self._find(EFFECTS, query, fields, "related")[::-1][:limit]


def _has_any(value: object, wanted: set[str]) -> bool:
    return any(isinstance(one, str) and one in wanted for one in (value if isinstance(value, list) else [value]))
