"""Giving their keys to calls by name; see `effects/named.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_count
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.effects.stored import StoredEffect
from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.codec.named import NAMED_POSITION, keys_update
from outbox_core.stores.codec.staged import first_batch
from outbox_core.stores.mongo.client import LOCAL, TOLERANT
from outbox_core.stores.mongo.effects.base import EffectCollections
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.indexes import BY_ID

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.effects.store import CallKeys

_BATCH = 200
_CLOCK_ERROR_MICROSECONDS = 2_000
"""A sender's estimate of the server time is early by up to a round trip."""


def _is_later(position: int, call: StoredEffect) -> bool:
    return position > stored_count(call.document, NAMED_POSITION) + _CLOCK_ERROR_MICROSECONDS


class NamedCalls(EffectCollections):
    """The methods of `EffectStore` for calls by name."""

    def without_keys(
        self, names: Collection[str], skipped_ids: Collection[str], spared_workers: Collection[str]
    ) -> Sequence[StoredEffect]:
        query = {**self._lacks_keys(spared_workers), "bot_id": {"$in": list(names)}, "_id": {"$nin": list(skipped_ids)}}
        # A claim can find a call that is not on a majority yet.
        effects = self._effects.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        in_order = [(NAMED_POSITION, 1), ("_id", 1)]
        # There is no hint, because the index is missing until the schema is applied.
        with translated(), effects.find(query, sort=in_order, limit=_BATCH, batch_size=_BATCH) as found:
            return list(map(StoredEffect, first_batch(found, _BATCH).documents))

    def give_keys(self, calls: Sequence[tuple[StoredEffect, CallKeys]], spared_workers: Collection[str]) -> None:
        """The writes are ordered, so a crash or a concurrent worker never lets a call pass an earlier one."""
        lacks_keys = self._lacks_keys(spared_workers)
        writes = [
            UpdateOne({"_id": call.effect_id, **lacks_keys}, keys_update(call, keys), hint=BY_ID)
            for call, keys in calls
        ]
        if writes:
            with translated():
                self._effects.bulk_write(writes, ordered=True)

    def overtaken(self, calls: Sequence[tuple[StoredEffect, CallKeys]]) -> Sequence[StoredEffect]:
        """Only a call whose sender knew its key advances the key's counter. An earlier holder still blocks it."""
        keyed = [(call, keys.ordering.name) for call, keys in calls if keys.ordering and not call.ordering_key]
        if not keyed:
            return []
        counter_ids = list({join_key(self._tenant, key) for _call, key in keyed})
        counters = self._find("ordering_keys", {"_id": {"$in": counter_ids}}, hint=BY_ID)
        last = {counter["_id"]: stored_count(counter, "last") for counter in counters}
        followed = [(call, key) for call, key in keyed if _is_later(last.get(join_key(self._tenant, key), 0), call)]
        if not followed:
            return []
        holding = {
            "tenant_id": self._tenant,
            "ordering_key": {"$in": [key for _call, key in followed]},
            "key_held": True,
        }
        holders = self._find(EFFECTS, holding, ["ordering_key", "position"], hint="key_held")
        positions = {holder["ordering_key"]: stored_count(holder, "position") for holder in holders}
        return [call for call, key in followed if key not in positions or _is_later(positions[key], call)]

    def _lacks_keys(self, spared_workers: Collection[str]) -> dict[str, Any]:
        may_be_running = {"state": State.CLAIMED.value, "claimed_by": {"$in": list(spared_workers)}}
        is_suspended = {"waits_for": {"$exists": True}}
        return {
            "tenant_id": self._tenant,
            NAMED_POSITION: {"$gt": 0},
            "state": {"$in": [state.value for state in UNFINISHED]},
            "revoked": {"$ne": True},
            "$nor": [may_be_running, is_suspended],
        }
