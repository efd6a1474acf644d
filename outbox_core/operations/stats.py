"""Statistics on a tenant's log, cursor, effects and subscriptions."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.states import LIVE, State
from outbox_core.engine.model.stored import NEVER_DUE
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.store.store import Tenant

MAX_DONE = 1_000_000
"""The done effects that are counted. A count of all would take longer as the history grows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantStats:
    """A tenant's progress. `last_seq` is the highest allocated sequence number and `drained_seq` is the cursor.

    `rows` counts effects by state, with done effects under `done:<outcome>`. `next_due` is the earliest due time of a
    live effect; a wait without a timeout has none. `now` is server time.

    Unless `exact`, the counts of done effects cover only the latest ones, and are lower bounds.
    """

    tenant_id: str
    now: datetime
    last_seq: int
    drained_seq: int
    rows: Mapping[str, int]
    next_due: datetime | None
    subscriptions: int
    enabled: int
    exact: bool = True

    @property
    def undrained(self) -> int:
        """The count of sequence numbers not yet drained."""
        return self.last_seq - self.drained_seq

    @property
    def live(self) -> int:
        """The count of pending and claimed effects."""
        return sum(self.rows.get(state.value, 0) for state in LIVE)


def is_done(name: str) -> bool:
    """Return whether a key of `TenantStats.rows` counts done effects."""
    return name.startswith(f"{State.DONE}:")


def tenant_stats(store: Tenant) -> TenantStats:
    """Read a tenant's statistics. The reads are not atomic. Raises TransientError."""
    # Read the head, then the cursor, then the effects, so every event reported as drained has its effects counted.
    head = store.part(MongoEventLog).head()
    cursor = store.part(MongoDrainProgress).look()
    drained_seq = 0 if cursor is None else cursor.seq
    subscriptions = store.part(MongoSubscriptions).all()
    rows = store.part(MongoAdministeredEffects).counts(MAX_DONE)
    done = sum(count for name, count in rows.items() if is_done(name))
    next_due = store.part(MongoAdministeredEffects).next_due()
    return TenantStats(
        tenant_id=store.tenant_id,
        now=head.now,
        last_seq=max(head.last_seq, drained_seq),
        drained_seq=drained_seq,
        rows=rows,
        next_due=next_due if next_due and next_due - head.now <= NEVER_DUE else None,
        subscriptions=len(subscriptions),
        enabled=sum(subscription.enabled for subscription in subscriptions),
        exact=done < MAX_DONE,
    )
