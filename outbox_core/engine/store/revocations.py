"""The reads that apply a revocation to a call that had not been made, or had not committed, when it was revoked.

A revocation cannot mark a call that it cannot see, so it is also stored by itself; see `engine/run/revocations.py`.
"""

from __future__ import annotations

from itertools import islice, product
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS, split_key, task_key
from outbox_core.engine.model.revocations import ALREADY_CALLED, UNTIL
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.locks import can_upsert
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import REVOCATIONS, revocation_times, revocations_filter

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from datetime import datetime

_MAX_TRIALS = 1_000


class Revocations(EffectCollections):
    """The methods that read stored revocations and detect uncommitted calls."""

    def revocation_times(self, effect_ids: Collection[str]) -> Mapping[str, datetime]:
        """Return the time of the latest revocation of each of these tasks, omitting any that were never revoked."""
        keys = self._keys(effect_ids, ALL_TENANTS, ALREADY_CALLED)
        wanted = [key for own in keys.values() for key in own]
        found = self._find(REVOCATIONS, revocations_filter(wanted), hint=BY_ID, batch_size=2 * len(wanted) + 1)
        stored = revocation_times(found)
        times = {effect_id: [stored[key] for key in own if key in stored] for effect_id, own in keys.items()}
        return {effect_id: max(applying) for effect_id, applying in times.items() if applying}

    def revoked_early(self, effect_ids: Collection[str]) -> Collection[str]:
        """Return those of the tasks whose ids have an early revocation that has not ended."""
        keys = self._keys(effect_ids, ALL_TENANTS)
        wanted = [key for own in keys.values() for key in own]
        query = {"_id": {"$in": wanted}, UNTIL: {"$gte": self._now()}}
        found = {one["_id"] for one in self._find(REVOCATIONS, query, ["_id"], hint=BY_ID, batch_size=len(wanted) + 1)}
        return {effect_id for effect_id, own in keys.items() if found.intersection(own)}

    def _keys(self, effect_ids: Collection[str], *scopes: str) -> dict[str, list[str]]:
        """Return the keys of each task's revocations, in its own tenant and in the scopes that span tenants."""
        tenants = {self._tenant, *self._others}
        own = [effect_id for effect_id in effect_ids if split_key(effect_id)[0] in tenants]
        return {one: [one, *(task_key(scope, split_key(one)[-1]) for scope in scopes)] for one in own}

    def is_uncommitted(self, task_ids: Collection[str]) -> bool:
        """Return whether an open transaction has stored one of these calls. Up to 1,000 ids and tenants are tried."""
        tried = islice(product((self._tenant, *self._others), task_ids), _MAX_TRIALS)
        documents = [{"_id": task_key(tenant_id, task_id), "tenant_id": tenant_id} for tenant_id, task_id in tried]
        return not can_upsert(self._effects, documents)
