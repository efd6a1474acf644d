"""Give a subscription stored events that it has never had.

It has had an event if the journal shows that a drain matched it, or if `Event.backfilled` names it. Both records last
as long as the event. A crash may follow any of these writes:

1. Store the subscription's version without its start, so that an audit can account for the launches.
2. Insert the launches. Their keys deduplicate another attempt.
3. Name the subscription in the events. After a crash, the next attempt does that, or the worker that claims a launch.

They share no transaction, because the locks of a killed process would stop the next attempt for over a minute.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import launch_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.effects.hints import hint_effects
from outbox_core.errors import RowsRefusedError
from outbox_core.events.backfill_launches import first_placement
from outbox_core.events.matching import match_event, read_match_context
from outbox_core.events.model import Event, Horizon
from outbox_core.events.past_matches import PastMatch, PastMatches
from outbox_core.events.subscriptions import mismatch

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Sequence
    from datetime import datetime

    from outbox_core.effects.model import NewEffect
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore


def give_events(
    store: TenantStore,
    runtime: Runtime,
    subscription: Subscription,
    events: Iterable[Event],
    backfilled_ids: Container[str] = (),
) -> int:
    """Launch a subscription for those of a tenant's events that it matches and has not had.

    Those in `backfilled_ids` wait behind live work, and the others have the normal priority.

    Returns the number of new launches. Raises RowsRefusedError if one cannot be stored, and TransientError. After an
    error or a crash, repeat the call. An event whose journal entry is gone is given unless its launch or run is stored.
    """
    giver = EventGiver(store, runtime, subscription)
    selection = giver.select(events)
    launches = giver.build([*selection.new, *selection.unknown])
    for index, launch in enumerate(launches.effects):
        if launch.event_id in backfilled_ids:
            launches.effects[index] = replace(launch, placement=first_placement(runtime, subscription, launch))
    count = giver.write(launches, selection.unrecorded)
    if launches.failures:
        raise RowsRefusedError(launches.failures, frozenset())
    return count


@dataclass(slots=True)
class Selection:
    """The events that a subscription matches now, by whether it has had them."""

    new: list[Event] = field(default_factory=list)
    """Those that it has never had."""
    unknown: list[Event] = field(default_factory=list)
    """Those for which the journal cannot tell, and whose launch may have expired."""
    unrecorded: list[Event] = field(default_factory=list)
    """Those that it has had, although only their launch or run shows it."""
    had: int = 0
    """How many it has had, including the unrecorded ones."""


@dataclass(slots=True)
class Launches:
    """The launches for some events."""

    now: datetime
    """The server time at which they were built."""
    effects: list[NewEffect] = field(default_factory=list)
    """The launches, in the order of the log."""
    failures: dict[str, str] = field(default_factory=dict)
    """Why a launch could not be built, by its id."""


class EventGiver:
    """Gives one tenant's events to one subscription. Every call can be repeated, and may raise TransientError."""

    def __init__(self, store: TenantStore, runtime: Runtime, subscription: Subscription) -> None:
        self._store = store
        self._runtime = runtime
        self._subscription = replace(subscription, horizon=Horizon(0), created_at=None)
        self._sub_id = subscription.sub_id
        self._past = PastMatches(store, subscription.sub_id)

    def select(self, events: Iterable[Event]) -> Selection:
        """Sort out the events that the subscription matches, except erased ones. Writes nothing."""
        matching = [one for one in events if not one.erased and mismatch(self._subscription, one.attributes) is None]
        unmarked = _in_order(one for one in matching if self._sub_id not in one.backfilled)
        past = self._past.of(unmarked) if unmarked else {}
        candidates = {self._launch_id(one): one for one in unmarked if past[one.seq] is not PastMatch.MATCHED}
        selection = Selection(had=len(matching) - len(candidates))
        if not candidates:
            return selection
        launched = {*self._store.effects.stored(candidates), *self._store.effects.finished_runs(candidates)}
        kept_since = self._store.log.head().now - DONE_TTL
        for launch_id, event in candidates.items():
            if launch_id in launched:
                selection.had += 1
                selection.unrecorded.append(event)
            elif past[event.seq] is PastMatch.UNKNOWN and event.recorded_at <= kept_since:
                selection.unknown.append(event)
            else:
                selection.new.append(event)
        return selection

    def build(self, events: Iterable[Event]) -> Launches:
        """Build the launches as a drain would, so that an event whose card is gone gets none. Writes nothing."""
        store = self._store
        ordered = _in_order(events)
        launches = Launches(store.log.head().now)
        context = read_match_context(store, self._runtime, ordered, [self._subscription])
        without_projections = replace(context, bindings={})
        for event in ordered:
            matches = match_event(store, self._runtime, event, without_projections)
            launches.effects += [_without_past_delay(effect, launches.now) for effect in matches.effects]
            if matches.failure:
                launches.failures[self._launch_id(event)] = matches.failure
        return launches

    def build_behind_live_work(self, events: Sequence[Event]) -> Launches:
        """Like `build`, at the lowest priority, for events that were read without their data."""
        bot = self._runtime.bots.get(self._subscription.bot_id)
        if events and bot is not None and bot.flow.ordering_key:
            whole = self._store.log.get(event.event_id for event in events).values()
            events = [event for event in whole if isinstance(event, Event) and not event.erased]
        launches = self.build(events)
        launches.effects = [
            replace(effect, placement=first_placement(self._runtime, self._subscription, effect))
            for effect in launches.effects
        ]
        return launches

    def write(self, launches: Launches, unrecorded: Sequence[Event]) -> int:
        """Store the launches, record them and the `unrecorded` ones in their events, and return how many are new."""
        store = self._store
        new_ids: frozenset[str] = frozenset()
        if launches.effects:
            store.subscriptions.remember([self._subscription])
            new_ids = store.effects.materialize(launches.effects, launches.now)
        seqs = [effect.seq for effect in launches.effects] + [event.seq for event in unrecorded]
        if seqs:
            store.log.mark_backfilled(self._sub_id, seqs)
        new = [effect for effect in launches.effects if effect.effect_id in new_ids]
        hint_effects(store.effects, self._runtime.hints, new, launches.now)
        return len(new)

    def _launch_id(self, event: Event) -> str:
        return launch_key(event.tenant_id, event.event_id, self._sub_id)


def _in_order(events: Iterable[Event]) -> list[Event]:
    return sorted(events, key=lambda event: event.seq)


def _without_past_delay(effect: NewEffect, now: datetime) -> NewEffect:
    """A due time in the past would count as time that the launch has waited for a worker."""
    return replace(effect, not_before=None) if effect.not_before and effect.not_before <= now else effect
