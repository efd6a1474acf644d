"""What has become of the launches of an event for one subscription, as far as the stored data shows."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.matches import call_key_of
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, ENQUEUED, DropReason
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.states import State
from outbox_core.subscriptions.unsubscribed import UNSUBSCRIBED
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Container, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Event


@dataclass(frozen=True, slots=True)
class Delivery:
    """One launch of an event."""

    name: LaunchName
    work: StoredEffect | None
    """The task that it has called, or else the launch itself. None if the outcome is no longer stored."""
    is_recorded: bool
    """Whether the journal or the event shows it. A backfill may have been killed before it recorded it."""
    is_recorded_as_dropped: bool

    @property
    def is_unfinished(self) -> bool:
        """Whether it waits or runs."""
        return self.work is not None and (self.work.is_unfinished or self.work.is_continued)

    @property
    def is_failed(self) -> bool:
        """Whether it has failed, and an operator can retry it."""
        return self.work is not None and self.work.state == State.FAILED

    @property
    def was_dropped(self) -> bool:
        """Whether it ended because its subscription was disabled or removed. A dropped task ends as revoked."""
        if self.work is None or self.work.outcome == DropReason.REVOKED:
            return self.is_recorded_as_dropped
        return self.work.outcome in UNSUBSCRIBED

    @property
    def may_have_succeeded(self) -> bool:
        """Whether it has succeeded, or its outcome is unknown."""
        was_cancelled = self.work is not None and self.work.outcome in CANCELLED_OUTCOMES
        return not (self.was_dropped or self.is_failed or was_cancelled)


def read_deliveries(
    store: Tenant, sub_id: str, events: Sequence[Event], matched_seqs: Container[int]
) -> dict[int, list[Delivery]]:
    """Return each event's deliveries by its number, oldest first. The drain has matched those in `matched_seqs`."""
    first = LaunchName(sub_id)
    # Launches are read before tasks, because each stores its call before it is done.
    launches: dict[str, dict[LaunchName, StoredEffect]] = defaultdict(dict)
    for stored in store.part(MongoAdministeredEffects).launches_of([event.event_id for event in events], sub_id):
        launches[stored.event_id][LaunchName.parse(stored.effect_id)] = stored
    recorded = {event.seq: _recorded(event, first, is_matched=event.seq in matched_seqs) for event in events}
    names = {event.seq: dict.fromkeys([first, *recorded[event.seq], *launches[event.event_id]]) for event in events}
    calls = store.effects.stored([_call_key(event, name) for event in events for name in names[event.seq]])
    unmatched = [first.key(one.tenant_id, one.event_id) for one in events if first not in recorded[one.seq]]
    finished = store.effects.finished_runs(unmatched) if unmatched else frozenset()

    deliveries: dict[int, list[Delivery]] = {event.seq: [] for event in events}
    for event in events:
        for name in names[event.seq]:
            work = calls.get(_call_key(event, name)) or launches[event.event_id].get(name)
            is_recorded = name in recorded[event.seq]
            is_dropped = str(name) in event.dropped
            if work or is_recorded or is_dropped or name.key(event.tenant_id, event.event_id) in finished:
                with_outcome = None if work and work.outcome == ENQUEUED else work
                deliveries[event.seq].append(Delivery(name, with_outcome, is_recorded, is_dropped))
    return deliveries


def _recorded(event: Event, first: LaunchName, *, is_matched: bool) -> list[LaunchName]:
    backfilled = [name for name in event.backfilled_launches if name.sub_id == first.sub_id]
    return [first, *backfilled] if is_matched else backfilled


def _call_key(event: Event, name: LaunchName) -> str:
    return call_key_of(event.tenant_id, name.key(event.tenant_id, event.event_id))
