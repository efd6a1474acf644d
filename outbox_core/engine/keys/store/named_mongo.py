"""Give calls by name their ordering keys and unique keys, on MongoDB; see `named.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.payload import stored_count
from outbox_core.engine.keys.store.named_codec import LACKS_KEYS, NAMED_POSITION, keys_update
from outbox_core.engine.keys.store.staged_codec import first_batch
from outbox_core.engine.keys.store.unique_keys_mongo import UNIQUE_KEYS
from outbox_core.engine.model.order import in_ms
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import upserted
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import NOW

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.store.protocols import CallKeys

_BATCH = 200
_CLOCK_ERROR_MICROSECONDS = 2_000
"""The tolerance in comparing positions. A sender's estimate of the server time is early by up to a round trip."""

_COUNTERS = "ordering_keys"
_STARTED = [State.CLAIMED.value, State.DONE.value, State.FAILED.value]


def _position(call: StoredEffect) -> int:
    return stored_count(call.document, NAMED_POSITION)


def _is_later(position: object, call: StoredEffect) -> bool:
    return isinstance(position, int) and position > _position(call) + _CLOCK_ERROR_MICROSECONDS


def _new_ordering_keys(calls: Sequence[tuple[StoredEffect, CallKeys]]) -> list[tuple[StoredEffect, str]]:
    return [(call, keys.ordering.name) for call, keys in calls if keys.ordering and not call.ordering_key]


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
        """Give the calls their keys in order, so that no crash or concurrent worker lets one overtake another."""
        lacks_keys = self._lacks_keys(spared_workers)
        writes = [
            UpdateOne({"_id": call.effect_id, **lacks_keys}, keys_update(call, keys), hint=BY_ID)
            for call, keys in calls
        ]
        if writes:
            with translated():
                self._effects.bulk_write(writes, ordered=True)
        self._advance_counters(calls)

    def _advance_counters(self, calls: Sequence[tuple[StoredEffect, CallKeys]]) -> None:
        """Raise each ordering key's counter to the position of its last call.

        Another service's worker may later give the key to an earlier call, and `overtaken` detects that by the counter.
        """
        last = {self._counter_id(key): _position(call) for call, key in _new_ordering_keys(calls)}
        updates = {
            counter_id: [
                {"$set": {"tenant_id": {"$literal": self._tenant}, "last": {"$max": ["$last", at]}, "at": NOW}}
            ]
            for counter_id, at in last.items()
        }
        if updates:
            upserted(self._database.get_collection(_COUNTERS, read_concern=LOCAL), updates, None)

    def overtaken(self, calls: Sequence[tuple[StoredEffect, CallKeys]]) -> Sequence[StoredEffect]:
        passed = {call.effect_id: call for call in (*self._behind_ordered(calls), *self._behind_debounced(calls))}
        if not passed:
            return []
        # Another worker may have given these calls their keys since they were read, in the right order.
        query = {"_id": {"$in": list(passed)}, **self._lacks_keys(())}
        return [passed[found["_id"]] for found in self._find(EFFECTS, query, ["_id"], hint=BY_ID, latest=True)]

    def _behind_ordered(self, calls: Sequence[tuple[StoredEffect, CallKeys]]) -> list[StoredEffect]:
        """Return the calls that a later call with the same ordering key has overtaken.

        The key's counter shows whether it has had a later call. If an earlier call holds the key, the later one is
        still waiting, and has overtaken nothing.
        """
        keyed = _new_ordering_keys(calls)
        counters = self._read_field(_COUNTERS, [self._counter_id(key) for _call, key in keyed], "last")
        followed = [(call, key) for call, key in keyed if _is_later(counters.get(self._counter_id(key)), call)]
        if not followed:
            return []
        names = [key for _call, key in followed]
        holding = {"tenant_id": self._tenant, "ordering_key": {"$in": names}, "key_held": True}
        holders = self._find(EFFECTS, holding, ["ordering_key", "position"], hint="key_held")
        positions = {holder["ordering_key"]: holder.get("position") for holder in holders}
        return [call for call, key in followed if key not in positions or _is_later(positions[key], call)]

    def _behind_debounced(self, calls: Sequence[tuple[StoredEffect, CallKeys]]) -> list[StoredEffect]:
        """Return the debounced calls whose key's newest task was called later, and has started."""
        debounced = [(call, keys.unique) for call, keys in calls if keys.unique and keys.unique.debounce is not None]
        key_ids = {call.effect_id: join_key(self._tenant, unique.key) for call, unique in debounced}
        newest = self._read_field(UNIQUE_KEYS, list(key_ids.values()), "newest")
        task_keys = {key_id: task_key(self._tenant, str(task_id)) for key_id, task_id in newest.items()}
        started = {"_id": {"$in": list(task_keys.values())}, "tenant_id": self._tenant, "state": {"$in": _STARTED}}
        tasks = self._find(EFFECTS, started, ["created_at"], hint=BY_ID) if task_keys else ()
        called_at = {task["_id"]: in_ms(task["created_at"]) * 1000 for task in tasks}
        return [call for call, _ in debounced if _is_later(called_at.get(task_keys.get(key_ids[call.effect_id])), call)]

    def _read_field(self, collection: str, ids: Sequence[str], name: str) -> dict[str, Any]:
        query = {"_id": {"$in": list(set(ids))}, "tenant_id": self._tenant}
        found = self._find(collection, query, [name], hint=BY_ID) if ids else ()
        return {document["_id"]: document.get(name) for document in found}

    def _counter_id(self, key: str) -> str:
        return join_key(self._tenant, key)

    def _lacks_keys(self, spared_workers: Collection[str]) -> dict[str, Any]:
        """Return the filter for calls that lack keys and are not revoked, suspended or claimed by a spared worker."""
        may_be_running = {"state": State.CLAIMED.value, "claimed_by": {"$in": list(spared_workers)}}
        is_suspended = {"waits_for": {"$exists": True}}
        return {
            "tenant_id": self._tenant,
            **LACKS_KEYS,
            "revoked": {"$ne": True},
            "$nor": [may_be_running, is_suspended],
        }
