"""Find the tasks that had a subscriber's events before it, under its former name or before a type was moved."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from outbox_core.events.subscriptions import mismatch
from outbox_core.subscriptions.past_matches import past_receivers

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Event
    from outbox_core.events.store.model import Declaration


def count_by_former_subscriber(
    store: Tenant, declarations: Mapping[str, Declaration], sub_id: str, events: Sequence[Event]
) -> Counter[str]:
    """Count the events, given in order, that each other task of the service has had and no longer subscribes to."""
    counts: Counter[str] = Counter()
    own = declarations.get(sub_id)
    if own is None or not events:
        return counts
    matched = past_receivers(store, events)
    for event in events:
        backfilled = {name.sub_id for name in event.backfilled_launches}
        others = (matched[event.seq] | backfilled) - {sub_id}
        counts.update(one for one in others if one in declarations and _has_given_up(declarations[one], own, event))
    return counts


def _has_given_up(other: Declaration, own: Declaration, event: Event) -> bool:
    former = other.subscription
    if other.service.differs_from(own.service):
        return False
    if not former.enabled or mismatch(former, event.attributes) is not None:
        return True
    return any(one.sub_id == former.sub_id and one.moves(event.attributes) for one in own.subscription.predecessors)
