"""A group of tenants in the in-memory store, which has no commands to share and visits them in turn."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

from outbox_core.common.ids import split_key
from outbox_core.effects.leases import Renewal
from outbox_core.effects.model import Enqueued
from outbox_core.effects.store import Settled
from outbox_core.store import MAX_SUBSCRIPTIONS, LaunchData, Undrained

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.leases import Held
    from outbox_core.effects.model import Claim, NewEffect, NewTask, Revoked
    from outbox_core.effects.outcomes import Settlement
    from outbox_core.effects.pauses import Scope
    from outbox_core.effects.store import EffectStore
    from outbox_core.events.store import Cursor, JournalEntry
    from outbox_core.store import IdsByTenant, TenantStore
    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryGroup:
    """A `TenantGroup` that is its own `EffectWriter`."""

    def __init__(self, database: MemoryDatabase, stores: Iterable[TenantStore]) -> None:
        self._database = database
        self._stores = {store.tenant_id: store for store in stores}

    @property
    def effects(self) -> Self:
        return self

    def read(self, limit: int) -> Mapping[str, Undrained]:
        found = {}
        for tenant, store in self._stores.items():
            cursor = store.progress.look()
            stored = self._database.get("trigger_cursors", tenant) or {}
            if cursor is None or "seq" not in stored or stored.get("paused_at"):
                continue
            entries = store.log.read_after(cursor.seq, limit)
            unreadable: list[str] = []
            subscriptions = store.subscriptions.enabled(unreadable.append)
            if not unreadable and len(subscriptions) <= MAX_SUBSCRIPTIONS:
                found[tenant] = Undrained(cursor, entries, subscriptions)
        return found

    def commit(self, batches: Mapping[str, tuple[Cursor, JournalEntry]]) -> frozenset[str]:
        return frozenset(
            tenant
            for tenant, (read, entry) in batches.items()
            if self._stores[tenant].progress.commit(
                read, seq=entry.last_seq, marks=read.marks, poison=read.poison, entry=entry
            )
        )

    def clear_undrained(self, reached: Mapping[str, int]) -> frozenset[str]:
        own = (store for tenant, store in self._stores.items() if tenant in reached)
        return frozenset(store.tenant_id for store in own if not store.log.clear_undrained(reached[store.tenant_id]))

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        return frozenset(key for one in effects for key in self._store_of(one.effect_id).materialize([one], now))

    def launches(self, event_ids: IdsByTenant, sub_ids: IdsByTenant) -> Mapping[str, LaunchData]:
        return {
            tenant: LaunchData(
                dict(store.log.get(event_ids[tenant])), dict(store.subscriptions.get(sub_ids.get(tenant, ())))
            )
            for tenant, store in self._stores.items()
            if event_ids.get(tenant)
        }

    def pauses(self) -> Mapping[str, frozenset[Scope]]:
        return {tenant: store.subscriptions.pauses() for tenant, store in self._stores.items()}

    def enqueue(self, tasks: Sequence[NewTask], transaction: Transaction | None = None) -> Enqueued:
        stored = [self._store_of(task.tenant_id).enqueue([task], transaction) for task in tasks]
        merged = {call_id: task_id for one in stored for call_id, task_id in one.merged.items()}
        return Enqueued(stored[0].at, frozenset().union(*(one.duplicates for one in stored)), merged)

    def revoke(self, task_ids: Sequence[str], *, terminate: bool = False) -> Sequence[Revoked]:
        stores = self._stores.values()
        return [task for store in stores for task in store.effects.revoke(task_ids, terminate=terminate)]

    def claim_due(self, limit: int, **options: Any) -> Claim:  # noqa: ANN401 - typed in EffectWriter
        """Claims from the first tenant with due effects."""
        remaining = list(self._stores.values())
        while True:
            claim = remaining.pop(0).effects.claim_due(limit, **options)
            if claim.effects or not remaining:
                return replace(claim, more=claim.more or bool(remaining))

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        return sum(self._store_of(key).renew(claim, [key], lease) for key in effect_ids)

    def renew_claims(self, held: Collection[Held], lease: timedelta) -> Renewal:
        each = [self._store_of(one.effect_id).renew_claims([one], lease) for one in held]
        renewed = frozenset(effect for renewal in each for effect in renewal.renewed)
        return Renewal(renewed, frozenset(effect for renewal in each for effect in renewal.lost))

    def reclaim(self, *, except_worker: str = "", only: Collection[str] | None = None) -> int:
        return sum(store.effects.reclaim(except_worker=except_worker, only=only) for store in self._stores.values())

    def release(self, claim: Claim, effect_ids: Iterable[str]) -> int:
        return sum(self._store_of(key).release(claim, [key]) for key in effect_ids)

    def settle_claims(self, claims: Sequence[tuple[Claim, Mapping[str, Settlement]]]) -> Settled:
        owned: set[str] = set()
        fenced_out: set[str] = set()
        for claim, settlements in claims:
            for key, settlement in settlements.items():
                settled = self._store_of(key).settle_claims([(claim, {key: settlement})])
                owned |= settled.owned
                fenced_out |= settled.fenced_out
        return Settled(frozenset(owned), frozenset(fenced_out))

    def _store_of(self, effect_id: str) -> EffectStore:
        """Return the store of the effect's tenant or, outside the group, one that will refuse the effect."""
        return self._stores.get(split_key(effect_id)[0], next(iter(self._stores.values()))).effects
