"""Give a subscription stored events: those that it has never had, those whose calls were dropped, or all again.

It has had an event if the journal shows that a drain matched it, or if `Event.backfilled` names it. Both records last
as long as the event. A crash may follow any of these writes:

1. Store the subscription's version without its start, so that an audit can account for the launches.
2. Insert the launches. Their keys deduplicate another attempt.
3. Name the launches in the events. After a crash, the next attempt does that, or the worker that claims a launch.

They share no transaction, because the locks of a killed process would stop the next attempt for over a minute.
Only a handover stores launches in a transaction, because it must cancel the former calls with them.

A backfill's launches have BACKFILL_RANK, which their calls inherit. Those of an ordered task wait for a key of their
own, so that live launches pass them. So do those of a bot that the backfill's process has not imported: the bot may
have an ordering key, which only a worker can compute. Workers move these to the bot's own place one at a time, which
keeps their order.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING

from outbox_core.common.ids import launch_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.flow import BACKFILL_RANK, LAUNCH_KEYS, OrderingKey, Placement
from outbox_core.engine.model.repeats import RECEIPTS_OF, REPEAT, WEBHOOK_ID, LaunchName
from outbox_core.engine.store.unblocking import hint_effects
from outbox_core.errors import AccessDeniedError, RowsRefusedError
from outbox_core.events.model import Event, Horizon
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import DIRECT, is_for_predecessor, mismatch
from outbox_core.events.transaction import commit_outcome, run_in_transaction
from outbox_core.subscriptions.deliveries import Delivery, read_deliveries
from outbox_core.subscriptions.matching import match_event, read_match_context
from outbox_core.subscriptions.past_matches import PastMatch, PastMatches
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.webhooks import is_endpoint

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Effect, NewEffect
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Rerouted
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Undecodable
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.runtime import Runtime

_BACKFILL_KEYS = f"{LAUNCH_KEYS}backfill "


def give_events(  # noqa: PLR0913, PLR0917 - only a handover passes the optional ones
    store: Tenant,
    runtime: Runtime,
    subscription: Subscription,
    events: Iterable[Event],
    backfilled_ids: Container[str] = (),
    receipts: Mapping[str, str] | None = None,
    repeat: str = "",
    opened: OutboxTransaction | None = None,
) -> int:
    """Launch a subscription for those of a tenant's events that it matches and has not had.

    Those in `backfilled_ids` wait behind live work, and the others have the normal priority. With the token
    `repeat`, all wait behind live work, and those that were delivered before are delivered again. `receipts` has
    the value of RECEIPTS_OF by event id. With `opened`, the launches are stored in that transaction.

    Returns the number of new launches. Raises RowsRefusedError if one cannot be stored, and TransientError. After an
    error or a crash, repeat the call. An event whose journal entry is gone is given unless its launch or run is stored.
    """
    giver = EventGiver(store, runtime, subscription)
    selection = giver.select(events, LaunchName(subscription.sub_id, repeat) if repeat else None)
    if repeat:
        launches = giver.build_behind_live_work(selection)
    else:
        launches = giver.build([*selection.new, *selection.unknown])
        for index, launch in enumerate(launches.effects):
            if launch.event_id in backfilled_ids:
                launches.effects[index] = replace(launch, placement=first_placement(runtime, subscription, launch))
    for index, launch in enumerate(launches.effects):
        if receipts and launch.event_id in receipts:
            launches.effects[index] = replace(launch, trace={**launch.trace, RECEIPTS_OF: receipts[launch.event_id]})
    count = giver.write(launches, selection.unrecorded, opened)
    if launches.failures:
        raise RowsRefusedError(launches.failures, frozenset())
    return count


def restored_trace(store: Tenant, event: Event, name: LaunchName) -> dict[str, str]:
    """Return what a backfill added to the trace context of a repeated launch that is now lost."""
    (history,) = _read_histories(store, PastMatches(store, name.sub_id), name.sub_id, [event])
    earlier = list(takewhile(lambda one: one.name != name, history.deliveries))
    return replace(history, deliveries=earlier).trace_of(name)


@dataclass(frozen=True, slots=True)
class _History:
    """The deliveries of an event to one subscription, oldest first."""

    event: Event
    deliveries: Sequence[Delivery]
    is_unknown: bool
    """Whether the journal cannot tell if it was matched, and its launch may have expired."""
    awaits_drain: bool

    def as_seen_by(self, endpoint: Subscription, now: datetime) -> _History:
        """Count the open deliveries of a removed endpoint with this one's id as dropped, as a worker will drop them."""
        history = self
        for index, one in enumerate(self.deliveries):
            is_open = one.is_unfinished or one.is_failed or (self.awaits_drain and not one.name.repeat)
            if is_open and is_for_predecessor(endpoint, one.work, self.event, now):
                deliveries = list(history.deliveries)
                deliveries[index] = replace(one, work=None, is_recorded_as_dropped=True)
                history = replace(history, deliveries=deliveries, awaits_drain=False)
        return history

    def trace_of(self, name: LaunchName) -> dict[str, str]:
        """Return what the next launch, which has this name, adds to its trace context."""
        may_have_succeeded = self.is_unknown or any(one.may_have_succeeded for one in self.deliveries)
        first_id = launch_key(self.event.tenant_id, self.event.event_id, name.sub_id)
        trace = {} if may_have_succeeded else {WEBHOOK_ID: first_id}
        trace[REPEAT] = name.repeat
        for delivery in self.deliveries:
            if delivery.name.after_drop() == name and (receipts_of := _receipts_of(delivery)):
                trace[RECEIPTS_OF] = receipts_of
        return trace


def _read_histories(store: Tenant, matches: PastMatches, sub_id: str, events: Sequence[Event]) -> list[_History]:
    if not events:
        return []
    past = matches.of(events)
    matched_seqs = {seq for seq, match in past.items() if match in {PastMatch.MATCHED, PastMatch.WAITING}}
    deliveries = read_deliveries(store, sub_id, events, matched_seqs)
    kept_since = store.part(MongoEventLog).head().now - DONE_TTL
    return [
        _History(
            event=event,
            deliveries=deliveries[event.seq],
            is_unknown=past[event.seq] is PastMatch.UNKNOWN and event.recorded_at <= kept_since,
            awaits_drain=past[event.seq] is PastMatch.WAITING,
        )
        for event in events
    ]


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
    """Those that were delivered before, and that an operator asks for again."""
    traces: dict[int, dict[str, str]] = field(default_factory=dict)
    """What each repeated launch adds to its trace context, by its event's number."""
    unrecorded: list[tuple[LaunchName, int]] = field(default_factory=list)
    """The stored launches that their events do not name yet, each with its event's number."""
    had: int = 0
    """How many were delivered before, and are skipped."""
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

    def __init__(self, store: Tenant, runtime: Runtime, subscription: Subscription) -> None:
        self._store = store
        self._runtime = runtime
        self._subscription = replace(subscription, horizon=Horizon(0), created_at=None)
        self._endpoint = subscription if is_endpoint(runtime, subscription) else None
        self._sub_id = subscription.sub_id
        self._past = PastMatches(store, subscription.sub_id)

    def select(self, events: Iterable[Event], again: LaunchName | None = None) -> Selection:
        """Sort out the events that the subscription matches, except erased ones. Writes nothing.

        With `again`, each event is to have a launch of that name.
        """
        matching = _in_order(
            one for one in events if not one.erased and mismatch(self._subscription, one.attributes) is None
        )
        undecided = [event for event in matching if self._endpoint or not self._is_recorded(event, again)]
        selection = Selection(had=len(matching) - len(undecided))
        histories = _read_histories(self._store, self._past, self._sub_id, undecided)
        if self._endpoint and histories:
            now = self._store.part(MongoEventLog).head().now
            histories = [history.as_seen_by(self._endpoint, now) for history in histories]
        for history in histories:
            event = history.event
            earlier = history.deliveries
            selection.unrecorded += [(one.name, event.seq) for one in earlier if not one.is_recorded]
            is_unfinished = history.awaits_drain or any(one.is_unfinished for one in earlier)
            if again and all(one.name != again for one in earlier):
                if is_unfinished:
                    selection.unfinished += 1
                    continue
                chosen = selection.repeated if earlier or history.is_unknown else selection.new
                chosen.append(event)
                selection.traces[event.seq] = history.trace_of(again)
                selection.with_failed_call += any(one.is_failed for one in earlier)
            elif earlier and earlier[-1].was_dropped and not is_unfinished:
                selection.dropped.append(event)
                selection.traces[event.seq] = history.trace_of(earlier[-1].name.after_drop())
            elif earlier:
                selection.had += 1
            elif history.is_unknown:
                selection.unknown.append(event)
            else:
                selection.new.append(event)
        return selection

    def _is_recorded(self, event: Event, again: LaunchName | None) -> bool:
        """Return whether the event itself shows that it needs no launch.

        It cannot show that for a first launch, whose drop may be recorded only in the launch's own outcome.
        """
        repeats = [name for name in event.backfilled_launches if name.sub_id == self._sub_id and name.repeat]
        is_repeated = again in repeats if again else bool(repeats)
        return is_repeated and str(repeats[-1]) not in event.dropped

    def build(self, events: Iterable[Event]) -> Launches:
        """Build the launches as a drain would, so that an event whose card is gone gets none. Writes nothing."""
        store = self._store
        ordered = _in_order(events)
        launches = Launches(store.part(MongoEventLog).head().now)
        context = read_match_context(store, self._runtime, ordered, [self._subscription])
        without_projections = replace(context, bindings={})
        for event in ordered:
            matches = match_event(store, self._runtime, event, without_projections)
            for effect in matches.effects:
                # A due time in the past would count as time that the launch has waited for a worker.
                is_past = effect.not_before and effect.not_before <= launches.now
                launches.effects.append(replace(effect, not_before=None) if is_past else effect)
            if matches.failure:
                launches.failures[launch_key(event.tenant_id, event.event_id, self._sub_id)] = matches.failure
        return launches

    def build_behind_live_work(self, selection: Selection) -> Launches:
        """Like `build`, at the lowest priority, for a selection of events that were read without their data."""
        events = [*selection.new, *selection.dropped, *selection.repeated]
        bot = self._runtime.bots.get(self._subscription.bot_id)
        if events and bot is not None and bot.flow.ordering_key:
            whole = self._store.part(MongoEventLog).get(event.event_id for event in events).values()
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

    def write(
        self, launches: Launches, unrecorded: Sequence[tuple[LaunchName, int]], opened: OutboxTransaction | None = None
    ) -> int:
        """Store the launches, record them and the `unrecorded` ones in their events, and return how many are new."""
        store = self._store
        transaction = opened.transaction if opened else None
        self._record(unrecorded, transaction)  # First, because an event lists its launches in order.
        new_ids: frozenset[str] = frozenset()
        if launches.effects:
            store.part(MongoSubscriptions).remember([self._subscription])
            new_ids = store.effects.materialize(launches.effects, launches.now, transaction)
        self._record(((LaunchName(one.sub_id, one.repeat), one.seq) for one in launches.effects), transaction)
        new = [effect for effect in launches.effects if effect.effect_id in new_ids]
        announce = partial(hint_effects, store.effects, self._runtime.hints, new, launches.now)
        if opened:
            opened.on_commit(announce)
        else:
            announce()
        return len(new)

    def _record(self, launches: Iterable[tuple[LaunchName, int]], transaction: Transaction | None) -> None:
        seqs_by_name = defaultdict(list)
        for name, seq in launches:
            seqs_by_name[name].append(seq)
        for name, seqs in seqs_by_name.items():
            self._store.part(MongoEventLog).mark_backfilled(str(name), seqs, transaction)


def _receipts_of(dropped: Delivery) -> str:
    """A call that was dropped while it waited for a retry may have made writes. Its receipts expire with it."""
    work = dropped.work
    if work is None:
        return ""
    own_receipts = work.effect_id if work.claims > 1 else ""
    return work.trace_entry(RECEIPTS_OF) or own_receipts


def _in_order(events: Iterable[Event]) -> list[Event]:
    return sorted(events, key=lambda event: event.seq)


def first_placement(runtime: Runtime, subscription: Subscription, launch: NewEffect) -> Placement:
    """Return where a backfill stores a launch that was built as for a drain."""
    placement = launch.placement or Placement()
    name = subscription.bot_id
    is_known = subscription.route or runtime.bots.get(name) or runtime.tasks.get(name)
    if subscription.mode == DIRECT and not is_known:
        placement = Placement(key=_backfill_key(subscription.sub_id), position=launch.seq)
    return _behind_live_work(placement, subscription.sub_id)


def next_placement(effect: Effect, placement: Placement) -> Placement:
    """Return where a worker moves a launch whose usual place is `placement`."""
    return _behind_live_work(placement, effect.sub_id) if effect.rank == BACKFILL_RANK else placement


def _behind_live_work(placement: Placement, sub_id: str) -> Placement:
    key = placement.key
    if key is not None and key.name.startswith(LAUNCH_KEYS):
        key = _backfill_key(sub_id)
    return replace(placement, rank=BACKFILL_RANK, key=key)


def _backfill_key(sub_id: str) -> OrderingKey:
    return OrderingKey(_BACKFILL_KEYS + sub_id, blocks=False)


def awaits_bots_place(runtime: Runtime, effect: Effect, subscription: Subscription) -> bool:
    """Return whether this is a bot's launch that a backfill has stored without knowing the bot."""
    return effect.ordering_key.startswith(_BACKFILL_KEYS) and runtime.bots.get(subscription.bot_id) is not None


def move_to_bots_place(store: Tenant, runtime: Runtime, job: Job, outcome: Rerouted) -> None:
    """Move such a launch and pass its key to the next one, in one transaction. Raises ClaimLostError."""
    effect = job.effect

    def move(opened: OutboxTransaction) -> None:
        store.effects.leave_key(opened.transaction, job.claim, effect.effect_id, effect.ordering_key)
        commit_outcome(store, runtime, job, opened, outcome)

    run_in_transaction(store, runtime, move)


def record_backfilled(store: Tenant, effects: Sequence[Effect], events: Mapping[str, Event | Undecodable]) -> None:
    """Record claimed launches in their events, if their backfill was killed before it could."""
    unrecorded = defaultdict(list)
    for effect in effects:
        event = events.get(effect.event_id)
        name = LaunchName.parse(effect.effect_id)
        is_backfilled = effect.rank == BACKFILL_RANK or name.repeat
        if is_backfilled and isinstance(event, Event) and str(name) not in event.backfilled:
            unrecorded[name].append(event.seq)
    for name, seqs in unrecorded.items():
        with suppress(AccessDeniedError):  # If the role may not update events, the next backfill records them.
            store.part(MongoEventLog).mark_backfilled(str(name), seqs)


def launch_ids_of(event: Event, sub_id: str) -> list[str]:
    """Return the id of an event's first launch for a subscription, and then those of its recorded repeats."""
    repeats = [name for name in event.backfilled_launches if name.sub_id == sub_id and name.repeat]
    return [name.key(event.tenant_id, event.event_id) for name in (LaunchName(sub_id), *repeats)]
