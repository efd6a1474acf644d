"""Store and read chunks, the pieces of arguments and results that are too large for an effect's document."""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import require_own
from outbox_core.engine.model.chunks import CHUNK_CHECK, distinct
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.store.chords_mongo import CHORDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import timedelta

    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.chunks import Chunk

CHUNKS = "chunks"
"""The name of the collection, and of the field in which an effect or a chord lists the ids of its chunks."""

KEPT_UNTIL = "kept_until"
_CHARS_PER_WRITE = 4_000_000


def unlisted_chunks(
    database: Database[dict[str, Any]], chunk_ids: Iterable[str], session: ClientSession | None = None
) -> set[str]:
    """Return the given ids that no effect or chord lists among its chunks. Raises the driver's errors."""
    unlisted = set(chunk_ids)
    for name in (EFFECTS, CHORDS):
        if unlisted:
            listing = {CHUNKS: {"$in": list(unlisted), "$exists": True}}
            # A transaction cannot use `distinct` on a sharded collection.
            pipeline: list[dict[str, Any]] = [{"$match": listing}, {"$group": {"_id": f"${CHUNKS}"}}]
            for group in database[name].aggregate(pipeline, session=session):
                unlisted.difference_update(group["_id"])
    return unlisted


class ChunkWrites(EffectCollections):
    """The methods for chunks.

    The chunks of calls are written outside any transaction, so that two calls with the same chunk do not conflict.
    """

    def store_chunks(
        self, chunks: Iterable[Chunk], keep: timedelta = CHUNK_CHECK, transaction: Transaction | None = None
    ) -> None:
        """Store the pieces of large values for at least `keep`. `enqueue` stores the chunks of its calls itself."""
        times = {"check_at": self._now() + keep}
        if keep > CHUNK_CHECK:  # A later write resets `check_at`, but must not shorten `keep`.
            times[KEPT_UNTIL] = times["check_at"]
        documents = []
        size = 0
        for chunk in distinct(chunks):
            if chunk.tenant_id not in self._others:
                require_own(self._tenant, chunk.tenant_id, "a chunk")
            own = {"_id": chunk.chunk_id, "tenant_id": chunk.tenant_id}
            documents.append({**own, **times, "data": zlib.compress(chunk.text.encode(), 1)})
            size += len(chunk.text)
            if size >= _CHARS_PER_WRITE:
                self._set_in(transaction, CHUNKS, documents)
                documents = []
                size = 0
        self._set_in(transaction, CHUNKS, documents)

    def chunks(self, chunk_ids: Sequence[str]) -> Mapping[str, str]:
        """Return the text of each of these chunks that exists."""
        query = {"_id": {"$in": list(chunk_ids)}, "tenant_id": self._tenant}
        # A new primary's majority snapshot may be older than the write.
        found = self._find(CHUNKS, query, ["data"], hint=[("_id", 1)], latest=True)
        return {chunk["_id"]: zlib.decompress(chunk["data"]).decode() for chunk in found}
