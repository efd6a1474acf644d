"""Give a subscription stored events: those that it has never had, those whose calls were dropped, or all again.

It has had an event if the journal shows that a drain matched it, or if `Event.backfilled` names it. Both records last
as long as the event. A crash may follow any of these writes:

1. Store the subscription's version without its start, so that an audit can account for the launches.
2. Insert the launches. Their keys deduplicate another attempt.
3. Name the launches in the events. After a crash, the next attempt does that, or the worker that claims a launch.

They share no transaction, because the locks of a killed process would stop the next attempt for over a minute.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import launch_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.effects.hints import hint_effects
from outbox_core.effects.repeats import RECEIPTS_OF, REPEAT, WEBHOOK_ID, LaunchName
from outbox_core.errors import RowsRefusedError
from outbox_core.events.backfill_launches import first_placement
from outbox_core.events.deliveries import Delivery, read_deliveries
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
    dropped: list[Event] = field(default_factory=list)
    """Those whose latest call was dropped, because it was disabled or removed."""
    repeated: list[Event] = field(default_factory=list)
    """Those that it has had, and that an operator asks for again."""
    traces: dict[int, dict[str, str]] = field(default_factory=dict)
    """What each repeated launch adds to its trace context, by its event's number."""
    unrecorded: list[tuple[LaunchName, int]] = field(default_factory=list)
    """The stored launches that their events do not name yet, each with its event's number."""
    had: int = 0
    """How many it has had, and does not get again."""
    unfinished: int = 0
    """How many it does not get again only because their calls are unfinished."""
    with_failed_call: int = 0
    """How many of the repeated ones have a failed call."""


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

    def select(self, events: Iterable[Event], again: LaunchName | None = None) -> Selection:
        """Sort out the events that the subscription matches, except erased ones. Writes nothing.

        With `again`, each event is to have a launch of that name.
        """
        matching = _in_order(
            one for one in events if not one.erased and mismatch(self._subscription, one.attributes) is None
        )
        selection = Selection()
        if not matching:
            return selection
        past = self._past.of(matching)
        matched_seqs = {seq for seq, match in past.items() if match in {PastMatch.MATCHED, PastMatch.WAITING}}
        deliveries = read_deliveries(self._store, self._sub_id, matching, matched_seqs)
        kept_since = self._store.log.head().now - DONE_TTL
        for event in matching:
            earlier = deliveries[event.seq]
            selection.unrecorded += [(one.name, event.seq) for one in earlier if not one.is_recorded]
            is_unknown = past[event.seq] is PastMatch.UNKNOWN and event.recorded_at <= kept_since
            is_unfinished = past[event.seq] is PastMatch.WAITING or any(one.is_unfinished for one in earlier)
            may_have_succeeded = is_unknown or any(one.may_have_succeeded for one in earlier)
            trace = {} if may_have_succeeded else {WEBHOOK_ID: self._launch_id(event)}
            if again and all(one.name != again for one in earlier):
                if is_unfinished:
                    selection.unfinished += 1
                    continue
                chosen = selection.repeated if earlier or is_unknown else selection.new
                chosen.append(event)
                selection.traces[event.seq] = {**trace, REPEAT: again.repeat}
                selection.with_failed_call += any(one.is_failed for one in earlier)
            elif earlier and earlier[-1].was_dropped and not is_unfinished:
                selection.dropped.append(event)
                selection.traces[event.seq] = trace | _trace_after_drop(earlier[-1])
            elif earlier:
                selection.had += 1
            elif is_unknown:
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

    def build_behind_live_work(self, selection: Selection) -> Launches:
        """Like `build`, at the lowest priority, for a selection of events that were read without their data."""
        events = [*selection.new, *selection.dropped, *selection.repeated]
        bot = self._runtime.bots.get(self._subscription.bot_id)
        if events and bot is not None and bot.flow.ordering_key:
            whole = self._store.log.get(event.event_id for event in events).values()
            events = [event for event in whole if isinstance(event, Event) and not event.erased]
        launches = self.build(events)
        for index, effect in enumerate(launches.effects):
            added = selection.traces.get(effect.seq, {})
            launches.effects[index] = replace(
                effect,
                placement=first_placement(self._runtime, self._subscription, effect),
                repeat=added.get(REPEAT, ""),
                trace={**effect.trace, **added},
            )
        return launches

    def write(self, launches: Launches, unrecorded: Sequence[tuple[LaunchName, int]]) -> int:
        """Store the launches, record them and the `unrecorded` ones in their events, and return how many are new."""
        store = self._store
        self._record(unrecorded)  # First, because an event lists its launches in order.
        new_ids: frozenset[str] = frozenset()
        if launches.effects:
            store.subscriptions.remember([self._subscription])
            new_ids = store.effects.materialize(launches.effects, launches.now)
        self._record((LaunchName(effect.sub_id, effect.repeat), effect.seq) for effect in launches.effects)
        new = [effect for effect in launches.effects if effect.effect_id in new_ids]
        hint_effects(store.effects, self._runtime.hints, new, launches.now)
        return len(new)

    def _record(self, launches: Iterable[tuple[LaunchName, int]]) -> None:
        seqs_by_name = defaultdict(list)
        for name, seq in launches:
            seqs_by_name[name].append(seq)
        for name, seqs in seqs_by_name.items():
            self._store.log.mark_backfilled(str(name), seqs)

    def _launch_id(self, event: Event) -> str:
        return launch_key(event.tenant_id, event.event_id, self._sub_id)


def _trace_after_drop(dropped: Delivery) -> dict[str, str]:
    """A call that was dropped while it waited for a retry may have made writes. Its receipts expire with it."""
    trace = {REPEAT: dropped.name.after_drop().repeat}
    if work := dropped.work:
        own_receipts = work.effect_id if work.claims > 1 else ""
        if receipts_of := work.trace_entry(RECEIPTS_OF) or own_receipts:
            trace[RECEIPTS_OF] = receipts_of
    return trace


def _in_order(events: Iterable[Event]) -> list[Event]:
    return sorted(events, key=lambda event: event.seq)


def _without_past_delay(effect: NewEffect, now: datetime) -> NewEffect:
    """A due time in the past would count as time that the launch has waited for a worker."""
    return replace(effect, not_before=None) if effect.not_before and effect.not_before <= now else effect
