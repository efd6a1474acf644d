"""The deliveries that wait for a webhook's endpoint."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import endpoint_of, unlimited_queue
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, STATE_INDEX
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import RetryLater

if TYPE_CHECKING:
    from pymongo.database import Database


def release_deliveries(database: Database[dict[str, Any]], tenant_id: str, sub_id: str) -> None:
    """Implement `SubscriptionStore.release_deliveries`."""
    effects = database.get_collection("trigger_effects", codec_options=TOLERANT)
    tenants = {"$gt": ""} if tenant_id == ALL_TENANTS else tenant_id
    for state in (State.FAILED, State.PAUSED, State.PENDING):
        query = {"tenant_id": tenants, "state": state.value, "sub_id": sub_id}
        with translated():
            found = effects.find(query, ["tenant_id", "state", "queue", "error_class"], hint=STATE_INDEX[state])
            writes = filter(None, map(_release, found.batch_size(MAX_COMMAND_ROWS)))
            while page := list(islice(writes, MAX_COMMAND_ROWS)):
                effects.bulk_write(page, ordered=False)


def _release(delivery: dict[str, Any]) -> UpdateOne | None:
    """Return the write that a delivery needs, if any. It applies only if the fields that were read are unchanged."""
    fields: dict[str, Any] = {}
    queue = stored_text(delivery, "queue")
    if endpoint_of(queue):
        fields["queue"] = {"$literal": unlimited_queue(queue) or None}
    if stored_text(delivery, "error_class") == RetryLater.__name__:
        fields["not_before"] = {"$min": ["$not_before", NOW]}
        fields["refusals"] = "$$REMOVE"
    return UpdateOne(delivery, [{"$set": fields}], hint=BY_ID) if fields else None
