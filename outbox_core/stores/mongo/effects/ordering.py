"""Ordering keys. A unique index lets one effect hold each key, and the others are blocked.

Every write that adds an effect to a key or frees it also sets `key_changed`, which is cleared only after the key's
first blocked effect has tried to take it. The sweep finds the flags that a crash leaves.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.effects.flow import LAUNCH_KEYS
from outbox_core.effects.model import DueEffect, Unblocked
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.effects.states import JOIN_CLAIM, UNBLOCK, State
from outbox_core.stores.codec.base import prefix_range
from outbox_core.stores.codec.effects import EFFECTS, decode_effect
from outbox_core.stores.codec.transitions import DUE, NOW, edge_filter, edge_update
from outbox_core.stores.mongo.client import LOCAL, TOLERANT
from outbox_core.stores.mongo.documents import ids_of
from outbox_core.stores.mongo.effects.base import EffectCollections, first_of_tenant
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.inserts import upserted, write_unless_duplicate
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.model import Claim, Effect, NewTask

_BY_ID = {"_id": 1}
_IN_ORDER = [("position", 1), ("_id", 1)]


class Ordering(EffectCollections):
    """Passes each ordering key to its next effect."""

    def unblock(
        self, effect_ids: Collection[str] = (), announce: Callable[[DueEffect], object] = lambda _: None
    ) -> Unblocked:
        limit = self._limits.command_rows
        effects = self._effects.with_options(codec_options=TOLERANT)
        named = {"_id": {"$in": list(effect_ids)}} if effect_ids else {}
        # The session keeps each read at least as recent as the first, across a failover.
        with translated(), self._database.client.start_session(causal_consistency=True) as session:
            query = {**named, "tenant_id": self._tenants, "key_changed": True}
            found = effects.find(query, ["tenant_id", "ordering_key", "state", "claims", "erased"], session=session)
            changed = list(found.hint("_id_" if named else "key_changed").limit(limit).batch_size(limit))
            heads = self._next_of_free_keys(changed, session)
        locked = self._locked(heads)
        postponed = [_key_of(one) for one in heads if one["_id"] in locked]  # Their flags stay for the sweep.
        heads = [one for one in heads if one["_id"] not in locked]
        update = edge_update(UNBLOCK, TransitionValues())
        writes = [UpdateOne(edge_filter(UNBLOCK, one["tenant_id"], [one["_id"]]), update, hint=_BY_ID) for one in heads]
        held = write_unless_duplicate(self._effects, writes)
        pending = [_due_effect(one) for index, one in enumerate(heads) if index not in held]
        for one in pending:
            announce(one)
        cleared = {one.effect_id for one in pending}
        self._clear_flags([one for one in changed if _key_of(one) not in postponed and str(one["_id"]) not in cleared])
        has_more = len(changed) == limit and not postponed
        return Unblocked(frozenset(one.queue for one in pending), [self._tenant, *self._others] if has_more else ())

    def _next_of_free_keys(self, changed: Sequence[Mapping[str, Any]], session: ClientSession) -> list[dict[str, Any]]:
        keys = sorted({key for key in map(_key_of, changed) if all(key)})
        if not keys:
            return []
        joined = ("ordering_key", "ordering_key")
        stages: list[dict[str, Any]] = [
            {"$documents": {"$literal": [{"tenant_id": one, "ordering_key": key} for one, key in keys]}}
        ]
        if any(one.get("state") != State.DONE for one in changed):  # Far cheaper than the duplicate key errors.
            stages.append(first_of_tenant(EFFECTS, "holder", joined, [{"$match": {"key_held": True}}], ["_id"]))
            stages.append({"$match": {"holder": []}})
        in_order: list[dict[str, Any]] = [{"$match": {"state": State.BLOCKED.value}}, {"$sort": dict(_IN_ORDER)}]
        stages.append(first_of_tenant(EFFECTS, "next", joined, in_order, ["queue", "unique_key"]))
        found = self._database.with_options(codec_options=TOLERANT).aggregate(
            stages, session=session, batchSize=len(keys) + 1
        )
        return [{**one, **head} for one in found for head in one["next"]]

    def _clear_flags(self, changed: Sequence[Mapping[str, Any]]) -> None:
        """Clear the flags that were read. An effect that has moved on since then has set its flag again."""
        groups: dict[str, list[Mapping[str, Any]]] = defaultdict(list)
        for effect in changed:
            groups[repr((effect.get("state"), effect.get("claims"), effect.get("erased")))].append(effect)
        writes = []
        for group in groups.values():
            unchanged = {name: {"$eq": group[0].get(name)} for name in ("state", "claims")}
            query = {"_id": {"$in": ids_of(group)}, "tenant_id": self._tenants, **unchanged}
            fields = ["key_changed", "ordering_key"] if group[0].get("erased") else ["key_changed"]
            writes.append(UpdateMany(query, {"$unset": dict.fromkeys(fields, "")}, hint=_BY_ID))
        if writes:
            with translated():
                self._effects.bulk_write(writes, ordered=False)

    def ordered_launches(
        self, transaction: Transaction, sub_ids: Collection[str], keys: Collection[str], limit: int
    ) -> Sequence[Effect]:
        def read(query: Mapping[str, Any], index: str) -> list[dict[str, Any]]:
            own = {"tenant_id": self._tenant, "sub_id": {"$in": list(sub_ids)}, **query}
            effects = self._effects.with_options(codec_options=TOLERANT)
            with translated():
                return list(effects.find(own, sort=_IN_ORDER, limit=limit, hint=index, session=session_of(transaction)))

        holding = {"ordering_key": prefix_range(LAUNCH_KEYS)["_id"], "key_held": True}
        heads = read(
            {**holding, "state": {"$ne": State.FAILED.value}, "$or": [{"claims": {"$gt": 0}}, DUE]}, "key_held"
        )
        all_keys = sorted({*keys, *(head["ordering_key"] for head in heads)})
        blocked = read({"ordering_key": {"$in": all_keys}, "state": State.BLOCKED.value}, "ordered")
        now = self._now()
        found = []
        for one in sorted([*heads, *blocked], key=lambda one: (one["position"], one["_id"]))[:limit]:
            with suppress(KeyError, TypeError, ValueError):  # Its own claim reports a damaged one.
                if one.get("key_held") or one["not_before"] <= max(now, one["created_at"]):
                    found.append(decode_effect({**one, "claims": one["claims"] + 1}))
        return [effect for effect in found if effect.owner == self._tenant]

    def join_claim(self, transaction: Transaction, claim: Claim, effect_ids: Sequence[str]) -> None:
        if effect_ids:
            update = edge_update(JOIN_CLAIM, TransitionValues(claim_id=claim.claim_id, worker=claim.worker))
            self._update_all(edge_filter(JOIN_CLAIM, self._tenant, effect_ids), update, transaction)

    def key_holder(self, key: str) -> Mapping[str, Any] | None:
        query = {"tenant_id": self._tenant, "ordering_key": key, "key_held": True}
        with translated():
            return self._effects.with_options(codec_options=TOLERANT).find_one(query, ["state"], hint="key_held")


def _key_of(effect: Mapping[str, Any]) -> tuple[str, str]:
    return stored_text(effect, "tenant_id"), stored_text(effect, "ordering_key")


def _due_effect(effect: Mapping[str, Any]) -> DueEffect:
    queue = stored_text(effect, "queue")
    return DueEffect(
        effect["tenant_id"], queue, 0.0, stored_text(effect, "_id"), bool(effect.get("unique_key")), took_key=True
    )


def task_positions(
    database: Database[dict[str, Any]], tasks: Sequence[NewTask], session: ClientSession | None
) -> list[int]:
    """Number the tasks of each ordering key, above those of every call that has returned. Others get 0.

    A counter never lags the time in microseconds, so it stays monotonic after it has expired.
    """
    ids = [(task.tenant_id, join_key(task.tenant_id, task.key.name)) if task.key else None for task in tasks]
    remaining = Counter(filter(None, ids))
    if not remaining:
        return [0] * len(tasks)
    stored = {"$convert": {"input": "$last", "to": "long", "onError": 0, "onNull": 0}}
    last = {"$max": [stored, {"$multiply": [{"$toLong": NOW}, 1000]}]}
    updates = {
        key: [{"$set": {"tenant_id": {"$literal": tenant_id}, "last": {"$add": [last, count]}, "at": NOW}}]
        for (tenant_id, key), count in remaining.items()
    }
    counters = database.get_collection("ordering_keys", read_concern=LOCAL)
    reached = {one["_id"]: one["last"] for one in upserted(counters, updates, session)}
    positions = []
    for counter in ids:
        if counter is None:
            positions.append(0)
        else:
            positions.append(reached[counter[1]] - remaining[counter])
            remaining[counter] -= 1
    return positions
