"""The reads of workflows that MongoDB and the in-memory store share, written as MongoDB filters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from outbox_core.effects.model import TASK
from outbox_core.stores.codec.chords import CHORDS, chord_key
from outbox_core.stores.codec.effects import EFFECTS

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_MAX_MERGED_KEYS = 100
"""For more keys, MongoDB would read every match before it sorts them."""


class BaseWorkflowReads(ABC):
    """`WorkflowReads` on one read by filter."""

    @abstractmethod
    def _find(
        self, collection: str, query: Mapping[str, Any], fields: Sequence[str], hint: str, limit: int = 0
    ) -> Sequence[Mapping[str, Any]]:
        """Return fields of the documents that match a filter."""

    @abstractmethod
    def _newest(self, query: Mapping[str, Any], fields: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        """Return fields of the newest tasks that match a filter on `related`."""

    def tasks(
        self, tenant_id: str | None, task_ids: Sequence[str], fields: Sequence[str]
    ) -> Sequence[Mapping[str, Any]]:
        query = {"event_id": {"$in": list(task_ids)}, "kind": TASK, **_of(tenant_id)}
        return self._find(EFFECTS, query, fields, "by_task_id")

    def related_tasks(
        self, tenant_id: str | None, keys: Sequence[str], fields: Sequence[str], limit: int
    ) -> Sequence[Mapping[str, Any]]:
        query = {"related": {"$in": list(keys)}, **_of(tenant_id)}
        if len(keys) <= _MAX_MERGED_KEYS:
            return self._newest(query, fields, limit)
        return self._find(EFFECTS, query, fields, "related", limit)

    def chords(self, tenant_id: str, chord_ids: Sequence[str], fields: Sequence[str]) -> Sequence[Mapping[str, Any]]:
        keys = [chord_key(tenant_id, chord_id) for chord_id in chord_ids]
        return self._find(CHORDS, {"_id": {"$in": keys}, **_of(tenant_id)}, fields, "_id_")

    def related_chords(
        self, tenant_id: str | None, keys: Sequence[str], fields: Sequence[str], limit: int
    ) -> Sequence[Mapping[str, Any]]:
        return self._find(CHORDS, {"related": {"$in": list(keys)}, **_of(tenant_id)}, fields, "related", limit)

    def open_members(self, tenant_id: str, chord_ids: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        query = {**_of(tenant_id), "chord_id": {"$in": list(chord_ids)}, "member": True, "succeeded": {"$ne": True}}
        return self._find(CHORDS, query, ["task_id", "waiting"], "by_chord", limit)


def _of(tenant_id: str | None) -> dict[str, str]:
    return {} if tenant_id is None else {"tenant_id": tenant_id}
