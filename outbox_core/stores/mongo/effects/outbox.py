"""A tenant's effect outbox, stored in trigger_effects and runs. Only this package handles claim_id."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import require_own
from outbox_core.common.payload import json_bytes
from outbox_core.errors import InvalidInputError, RowsRefusedError, UnstorableRowError
from outbox_core.stores.mongo.effects.audit import AuditedRows
from outbox_core.stores.mongo.effects.claiming import ClaimingRows
from outbox_core.stores.mongo.effects.dead_letters import DeadRows
from outbox_core.stores.mongo.effects.documents import new_row_document
from outbox_core.stores.mongo.effects.ordering import OrderedRows
from outbox_core.stores.mongo.effects.pausing import PausedRows
from outbox_core.stores.mongo.effects.queries import PagingRows, ReadingRows
from outbox_core.stores.mongo.effects.settling import SettlingRows
from outbox_core.stores.mongo.effects.tasks import TaskRows
from outbox_core.stores.mongo.errors import DUPLICATE_KEY
from outbox_core.stores.mongo.inserts import insert_all, insert_in_order

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.effects.model import NewEffect


class MongoEffectStore(
    ClaimingRows, SettlingRows, ReadingRows, AuditedRows, PagingRows, DeadRows, PausedRows, TaskRows, OrderedRows
):
    """Implements ports.effect_outbox.EffectOutbox. The base classes provide everything except effect creation."""

    def check(self, effect: NewEffect) -> None:
        require_own(self._tenant, effect.tenant_id, "an effect")
        try:
            if effect.attributes is not None:
                effect.attributes.require_storable("the set of event attributes")
            if effect.trace:
                json_bytes(dict(effect.trace), "the trace")
        except InvalidInputError as error:
            raise UnstorableRowError(str(error)) from error

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        for effect in effects:
            if effect.tenant_id not in self._others:
                require_own(self._tenant, effect.tenant_id, "an effect")
        inserted: set[str] = set()
        refused: dict[str, str] = {}
        ordered, stopped = any(effect.placement and effect.placement.key for effect in effects), set[str]()
        for start in range(0, len(effects), self._limits.command_rows):
            chunk = effects[start : start + self._limits.command_rows]
            documents = [new_row_document(one, now) for one in chunk if not (ordered and one.tenant_id in stopped)]
            rejections = (insert_in_order if ordered else insert_all)(self._rows, documents)
            for rejection in rejections:
                if (rejection.code, rejection.key) != (DUPLICATE_KEY, ("_id",)):
                    refused[documents[rejection.index]["_id"]] = rejection.reason
                    stopped.add(documents[rejection.index]["tenant_id"])
            rejected_indexes = {rejection.index for rejection in rejections}
            inserted |= {document["_id"] for index, document in enumerate(documents) if index not in rejected_indexes}
        if refused:
            raise RowsRefusedError(refused, frozenset(inserted))
        return frozenset(inserted)
