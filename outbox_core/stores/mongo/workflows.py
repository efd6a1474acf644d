"""Reads of workflows on MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.workflows import BaseWorkflowReads

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from pymongo.database import Database


class MongoWorkflows(BaseWorkflowReads):
    """`WorkflowReads` on MongoDB."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database.with_options(codec_options=TOLERANT)

    def _find(
        self, collection: str, query: Mapping[str, Any], fields: Sequence[str], hint: str, limit: int = 0
    ) -> Sequence[Mapping[str, Any]]:
        with translated():
            return list(self._database[collection].find(query, _only(fields), hint=hint, limit=limit))

    def _newest(self, query: Mapping[str, Any], fields: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        with translated():
            found = self._database[EFFECTS].find(query, _only(fields), hint="related", limit=limit)
            return list(found.sort("created_at", -1))


def _only(fields: Sequence[str]) -> dict[str, bool]:
    return {"_id": False, **dict.fromkeys(fields, True)}
