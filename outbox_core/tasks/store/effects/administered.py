"""A tenant's effect store on MongoDB, with the methods for operators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.tasks.parameters import KnownParameters
from outbox_core.tasks.store.effects.changes import Changes
from outbox_core.tasks.store.effects.reading import Listing, Operations

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.store.store import Tenant


class MongoAdministeredEffects(MongoEffectStore, Listing, Changes, Operations):
    """A `MongoEffectStore` with the methods for operators. Every call may raise TransientError.

    It adds the names of their parameters to the calls that it reads.
    """

    def __init__(self, tenant: Tenant) -> None:
        store = tenant.store
        super().__init__(store.database, tenant.tenant_id, store.limits, store.clock, store.entropy, store.meters)
        self._parameters = store.part(KnownParameters)

    def _as_stored(self, document: Mapping[str, Any]) -> StoredEffect:
        return self._parameters.in_effect(StoredEffect(document))
