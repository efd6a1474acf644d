"""Read the active pauses from MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.pauses.store.pauses_codec import (
    CURSORS,
    PAUSES,
    active_pauses,
    scopes_for_tenant,
    scopes_of,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from pymongo.database import Database

    from outbox_core.engine.pauses.scopes import (
        Pause,
        Scope,
    )


_BATCH = 1_000
ACTIVE: dict[str, Any] = {"lifted_at": None}


class MongoPauseReads:
    """The reader of all tenants' active pauses. The engine only obeys pauses; operators set and lift them."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database.with_options(codec_options=TOLERANT)
        self._pauses = self._database[PAUSES]

    def all(self) -> Sequence[Pause]:
        """Return the active pauses, including consumers', by kind, tenant and name. Malformed ones are skipped."""
        paused = {"paused_at": {"$type": "date"}, "retired_at": None}
        wanted = {"tenant_id": 1, "consumer_id": 1, "paused_at": 1}
        with translated():
            documents = list(self._pauses.find(ACTIVE).hint("_id_").batch_size(_BATCH))
            consumers = list(self._database[CURSORS].find(paused, wanted, hint="paused").batch_size(_BATCH))
        return active_pauses(documents, consumers)

    def of_tenant(self, tenant_id: str) -> frozenset[Scope]:
        """Return the active pauses that apply to a tenant's events and effects."""
        return scopes_for_tenant(self._active_scopes(), tenant_id)

    def by_tenant(self, tenant_ids: Iterable[str]) -> dict[str, frozenset[Scope]]:
        """Return `of_tenant` for several tenants, with one read."""
        active = self._active_scopes()
        return {tenant_id: scopes_for_tenant(active, tenant_id) for tenant_id in tenant_ids}

    def _active_scopes(self) -> list[Scope]:
        with translated():
            found = list(self._pauses.find(ACTIVE, {"_id": 1}).hint(BY_ID).batch_size(_BATCH))
        return scopes_of(found)
