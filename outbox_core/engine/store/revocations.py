"""The reads that apply a revocation to a call whose transaction had not committed when it was revoked.

A revocation cannot mark a call that it cannot see, so it is also stored by itself; see `engine/run/revocations.py`.
"""

from __future__ import annotations

from itertools import islice, product
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS, split_key, task_key
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.locks import can_upsert
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import REVOCATIONS, revocation_times, revocations_filter

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from datetime import datetime

_MAX_TRIALS = 1_000


class Revocations(EffectCollections):
    """The methods of `EffectWriter` that read stored revocations and detect uncommitted calls."""

    def revocation_times(self, effect_ids: Collection[str]) -> Mapping[str, datetime]:
        tenants = {self._tenant, *self._others}
        own = [effect_id for effect_id in effect_ids if split_key(effect_id)[0] in tenants]
        keys = {effect_id: (effect_id, task_key(ALL_TENANTS, split_key(effect_id)[-1])) for effect_id in own}
        wanted = [key for pair in keys.values() for key in pair]
        found = self._find(REVOCATIONS, revocations_filter(wanted), hint=BY_ID, batch_size=2 * len(wanted) + 1)
        stored = revocation_times(found)
        times = {effect_id: [stored[key] for key in pair if key in stored] for effect_id, pair in keys.items()}
        return {effect_id: max(applying) for effect_id, applying in times.items() if applying}

    def is_uncommitted(self, task_ids: Collection[str]) -> bool:
        tried = islice(product((self._tenant, *self._others), task_ids), _MAX_TRIALS)
        documents = [{"_id": task_key(tenant_id, task_id), "tenant_id": tenant_id} for tenant_id, task_id in tried]
        return not can_upsert(self._effects, documents)
