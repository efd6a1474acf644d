"""A tenant's effect store on MongoDB, with the methods for operators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.tasks.store.effects.changes import Changes
from outbox_core.tasks.store.effects.listing import Listing
from outbox_core.tasks.store.effects.operations import Operations

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.tasks.parameters import KnownParameters


class MongoAdministeredEffects(MongoEffectStore, Listing, Changes, Operations):
    """An `EffectStore` with the methods for operators. Every call may raise TransientError.

    Implements `AdministeredEffects`. It adds the names of their parameters to the calls that it reads.
    """

    def __init__(
        self,
        database: Database[dict[str, Any]],
        tenant_id: str,
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        parameters: KnownParameters,
    ) -> None:
        super().__init__(database, tenant_id, limits, clock, entropy)
        self._parameters = parameters

    def _as_stored(self, document: Mapping[str, Any]) -> StoredEffect:
        return self._parameters.in_effect(StoredEffect(document))
