"""Match events against subscriptions and board bindings, and plan a batch's effects before anything is written."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import lru_cache
from types import MappingProxyType
from typing import TYPE_CHECKING

from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.ids import join_key
from outbox_core.common.limits import duration_text
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.effect import DEAD_EVENT, LAUNCH, PROJECTION, NewEffect
from outbox_core.engine.model.flow import LAUNCH_KEYS, MAX_PRIORITY, NO_FLOW, OrderingKey, Placement
from outbox_core.engine.model.outcomes import bounded, bounded_error_class
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import TransientError
from outbox_core.events.model import Event, Tombstone, Undecodable
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import DIRECT, CatchUp, Match, Route, receivers
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.webhooks import key_scope

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from outbox_core.boards.model import Binding
    from outbox_core.engine.model.effect import Attributes
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import LogEntry, Poison
    from outbox_core.events.store.model import Cursor
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.runtime import Runtime

OBSERVATIONAL = "observational"
MACHINE_CAUSED = "machine_caused"
MATCHING_SKIPS = frozenset({"", OBSERVATIONAL, MACHINE_CAUSED})
"""The skip reasons that `effects_for_event` can return; "" means not skipped."""

_SHARD_SIZE = 1_024
"""Subscriptions per index shard. Each indexed value costs one bit per subscription in its shard."""

_LINEAR_SCAN_MAX = 3
"""Up to this many subscriptions, a linear scan is faster than the index."""

_INDEX_CACHE_SIZE = 16
"""Indexes cached between batches. Building one costs about as much as a linear scan for one event."""


_ORDERED_LAUNCH_RANK = -MAX_PRIORITY
"""The launches of an ordered task run one group at a time, so each group must not wait behind the whole queue.

Their calls wait in the queue as usual, with the task's own priority.
"""

VOID = "void"
UNDECODABLE = "undecodable"
POISON = "poison"
CARD_GONE = "card_gone"

_UNTRACED: AbstractContextManager[Mapping[str, str]] = nullcontext(MappingProxyType({}))

_log = logging.getLogger("outbox.drain")


def effects_for_event(
    event: Event,
    subscriptions: Iterable[Subscription],
    bound_boards: Container[str],
    trace: Mapping[str, str],
    *,
    again: bool = False,
) -> tuple[tuple[NewEffect, ...], str]:
    """Return the event's effects, and the reason why it cannot launch any bot ("" if it can).

    `subscriptions` must be enabled. A card move on one of `bound_boards` gets a projection regardless of subscriptions
    and of who moved the card. `again` sets `NewEffect.again`.
    """
    attributes = event.attributes
    effects = []
    if attributes.tells_of_move and attributes.snapshot.board in bound_boards:
        effects.append(_new_effect(event, PROJECTION, trace, again=again))
    if attributes.observational:
        return tuple(effects), OBSERVATIONAL
    if attributes.machine_caused:
        return tuple(effects), MACHINE_CAUSED
    effects.extend(
        _new_effect(event, LAUNCH, trace, subscription, again=again) for subscription in receivers(event, subscriptions)
    )
    return tuple(effects), ""


def _new_effect(
    event: Event, kind: str, trace: Mapping[str, str], subscription: Subscription | None = None, *, again: bool
) -> NewEffect:
    return NewEffect(
        tenant_id=event.tenant_id,
        seq=event.seq,
        event_id=event.event_id,
        kind=kind,
        attributes=event.attributes,
        sub_id="" if subscription is None else subscription.sub_id,
        bot_id="" if subscription is None else subscription.bot_id,
        trace=trace,
        paused=subscription is not None and subscription.paused,
        again=again,
        is_match=subscription is not None and subscription.calls_task,
        not_before=event.recorded_at + subscription.delay if subscription and subscription.delay else None,
    )


class SubscriptionIndex:
    """A bitmap index that finds the subscriptions an event may match. `mismatch` makes the final decision.

    Each subscription is one bit. Each match term keeps a mask per value, and a mask of the subscriptions that accept
    any value. One AND per term leaves the candidates, in order, with no false negatives.
    """

    # With 1,000 subscriptions, the index cuts matching from about 4 ms to 0.05 ms per event.

    def __init__(self, subscriptions: Sequence[Subscription]) -> None:
        self._unindexed = subscriptions if len(subscriptions) <= _LINEAR_SCAN_MAX else ()
        starts = range(0, len(subscriptions), _SHARD_SIZE)
        self._shards = [_Shard(subscriptions[start : start + _SHARD_SIZE]) for start in starts]

    def candidates(self, attributes: Attributes) -> Iterator[Subscription]:
        """Yield the subscriptions that may match an event, in order."""
        if self._unindexed or not self._shards:
            yield from self._unindexed
            return
        event_values = _event_values(attributes)
        for shard in self._shards:
            mask = shard.candidate_mask(event_values)
            while mask:
                lowest = mask & -mask
                yield shard.subscriptions[lowest.bit_length() - 1]
                mask ^= lowest


def index_of(subscriptions: Sequence[Subscription]) -> SubscriptionIndex:
    """Return a cached index. The key compares whole subscriptions, so any edit builds a new index."""
    return _index_of(_CacheKey(tuple(subscriptions)))


@dataclass(frozen=True, slots=True)
class _CacheKey:
    subscriptions: tuple[Subscription, ...]

    def __hash__(self) -> int:
        return hash(tuple(subscription.sub_id for subscription in self.subscriptions))


@lru_cache(maxsize=_INDEX_CACHE_SIZE)
def _index_of(key: _CacheKey) -> SubscriptionIndex:
    return SubscriptionIndex(key.subscriptions)


@dataclass(slots=True)
class _Term:
    any_value: int = 0
    by_value: dict[str, int] = field(default_factory=dict)


class _Shard:
    def __init__(self, subscriptions: Sequence[Subscription]) -> None:
        self.subscriptions = subscriptions
        self._terms: tuple[_Term, ...] = ()
        label_counts = Counter(label for subscription in subscriptions for label in _folded(subscription.match.labels))
        for position, subscription in enumerate(subscriptions):
            bit = 1 << position
            term_values = _subscription_values(subscription, label_counts)
            self._terms = self._terms or tuple(_Term() for _ in term_values)
            for term, values in zip(self._terms, term_values, strict=True):
                if not values:
                    term.any_value |= bit
                for value in values:
                    term.by_value[value] = term.by_value.get(value, 0) | bit

    def candidate_mask(self, event_values: Sequence[Iterable[str]]) -> int:
        """Return the mask of subscriptions that accept one of the event's values in every term."""
        mask = -1
        for term, values in zip(self._terms, event_values, strict=True):
            term_mask = term.any_value
            for value in values:
                term_mask |= term.by_value.get(value, 0)
            mask &= term_mask
            if not mask:
                break
        return mask


def _subscription_values(subscription: Subscription, label_counts: Counter[str]) -> tuple[tuple[str, ...], ...]:
    """Return the accepted values for each term. All labels are required, so only the rarest is indexed."""
    match = Match() if subscription.other_matches else subscription.match  # Several versions are not indexed.
    labels = _folded(match.labels)
    return (
        tuple(match.types),
        _folded((subscription.repo,)) if subscription.repo else (),
        tuple(match.sources),
        _folded(match.actions),
        _folded(match.repos),
        _folded(match.authors),
        tuple(match.subject_states),
        (min(labels, key=label_counts.__getitem__),) if labels else (),
    )


def _event_values(attributes: Attributes) -> tuple[tuple[str, ...], ...]:
    """Return an event's values in the order of `_subscription_values`."""
    snapshot = attributes.snapshot
    repo = (snapshot.repo.casefold(),)
    return (
        (attributes.type,),
        repo,
        (attributes.source,),
        (attributes.action.casefold(),),
        repo,
        (snapshot.author.casefold(),),
        (snapshot.state,),
        _folded(snapshot.labels),
    )


def _folded(values: Iterable[str]) -> tuple[str, ...]:
    return tuple(value.casefold() for value in values)


@dataclass(frozen=True, slots=True)
class MatchedEvents:
    """The plan for the first `length` entries after `cursor`. `skips` holds sequence numbers and their reasons."""

    cursor: Cursor
    context: MatchContext
    length: int
    effects: Sequence[NewEffect]
    skips: tuple[tuple[int, str], ...]
    poison: Poison


def match_events(
    store: Tenant,
    runtime: Runtime,
    cursor: Cursor,
    entries: Sequence[LogEntry],
    refused: Mapping[int, str],
    enabled: Sequence[Subscription] | None = None,
) -> MatchedEvents:
    """Match and validate entries, ending the batch before the first failure or once it has BATCH_ROWS effects.

    `refused` maps sequence numbers to the reason why the store rejected their effects. A failure counts at most once
    per POISON_INTERVAL, and the event is dead-lettered at POISON_TICKS. An undecodable entry is dead-lettered
    immediately. Raises TransientError, with nothing planned, if the store is unavailable.
    """
    context = read_match_context(store, runtime, entries, enabled)
    with runtime.spans.drain(store.tenant_id, [entry for entry in entries if isinstance(entry, Event)]):
        matched = _match_until_full(store, runtime, entries, refused, context)
    failing = [entry.seq for entry, matches in matched if matches.failure]
    poison = cursor.poison.counted(failing, cursor.now, runtime.limits.poison_interval)
    effects: list[NewEffect] = []
    skips: list[tuple[int, str]] = []
    length = 0
    for entry, matches in matched:
        if matches.failure:
            if poison.counts.get(entry.seq, 0) < runtime.limits.poison_ticks or not isinstance(entry, Event):
                break
            effects.append(_dead_event(store, entry, matches.failure, matches.failure_class))
            skips.append((entry.seq, POISON))
        elif matches.skip:
            skips.append((entry.seq, matches.skip))
        effects.extend(matches.effects)
        length += 1
        if len(effects) >= runtime.limits.batch_rows:
            break
    return MatchedEvents(cursor, context, length, effects, tuple(skips), poison)


def _match_until_full(
    store: Tenant,
    runtime: Runtime,
    entries: Sequence[LogEntry],
    refused: Mapping[int, str],
    context: MatchContext,
) -> list[tuple[LogEntry, EventMatches]]:
    """Match entries until the batch is full, because matching the rest is expensive with many subscriptions.

    After a failure all remaining entries are matched, so that their failures are counted in the same pass.
    """
    matched: list[tuple[LogEntry, EventMatches]] = []
    effect_count = 0
    failed = False
    for entry in entries:
        if entry.seq in refused:
            matches = EventMatches(failure=refused[entry.seq], failure_class="RowRefused")
        else:
            matches = _match_entry(store, runtime, entry, context)
        matched.append((entry, matches))
        effect_count += len(matches.effects)
        failed = failed or bool(matches.failure)
        if effect_count >= runtime.limits.batch_rows and not failed:
            break
    return matched


def _match_entry(store: Tenant, runtime: Runtime, entry: LogEntry, context: MatchContext) -> EventMatches:
    match entry:
        case Tombstone():
            return EventMatches(skip=VOID)
        case Undecodable():
            return EventMatches(effects=(_dead_event(store, entry, entry.error, "UndecodableEvent"),), skip=UNDECODABLE)
        case Event():
            return match_event(store, runtime, entry, context)


def _dead_event(store: Tenant, entry: Event | Undecodable, error: str, error_class: str) -> NewEffect:
    event_id = entry.event_id if isinstance(entry, Event) else ""
    return NewEffect(
        tenant_id=store.tenant_id,
        seq=entry.seq,
        event_id=event_id,
        kind=DEAD_EVENT,
        attributes=None,
        document_id=entry.document_id if isinstance(entry, Undecodable) else join_key(store.tenant_id, event_id),
        error=bounded(error),
        error_class=error_class,
    )


@dataclass(frozen=True, slots=True)
class EventMatches:
    """The result of matching one entry: its effects, a skip reason, or a failure and its error class."""

    effects: tuple[NewEffect, ...] = ()
    skip: str = ""
    failure: str = ""
    failure_class: str = ""


def match_event(
    store: Tenant, runtime: Runtime, event: Event, context: MatchContext, *, again: bool = False
) -> EventMatches:
    """Match the event's recorded attributes. Its card must still exist, but its current state is ignored.

    `again` sets `NewEffect.again`. Raises TransientError if the store is unavailable; any other error is returned as
    the event's failure.
    """
    try:
        return _match(store, runtime, event, context, again=again)
    except TransientError:
        raise
    except catchable() as error:  # One bad event must not crash the drain.
        name = type(error).__name__
        return EventMatches(failure=bounded(f"{name}: {error}"), failure_class=bounded_error_class(name))


def _match(store: Tenant, runtime: Runtime, event: Event, context: MatchContext, *, again: bool) -> EventMatches:
    attributes = event.attributes
    if _needs_card(attributes) and attributes.subject not in context.existing_cards:
        return EventMatches(skip=CARD_GONE)
    # Start a span only if the event has a trace to continue.
    with runtime.spans.drained(event.tenant_id, event) if event.trace else _UNTRACED as trace:
        effects, skip = effects_for_event(
            event, context.index.candidates(attributes), context.bindings, trace, again=again
        )
        for effect in effects:
            store.effects.check(effect)
    if context.with_flow:
        effects = tuple(_placed(runtime, one, context.with_flow.get(one.sub_id), event) for one in effects)
    return EventMatches(effects=effects, skip=skip)


def _needs_card(attributes: Attributes) -> bool:
    return attributes.concerns_card and not attributes.tells_of_deletion


def _placed(runtime: Runtime, effect: NewEffect, subscription: Subscription | None, event: Event) -> NewEffect:
    if subscription is None:
        return effect
    try:
        placement = placement_of(runtime, subscription, event)
    except catchable():  # The executor calls the key function again, and dead-letters only this effect.
        placement = placement_of(runtime, subscription, event, keyed=False)
    return replace(effect, placement=placement)


@dataclass(frozen=True, slots=True)
class MatchContext:
    """The state that a batch is matched against, read once per batch."""

    enabled: Sequence[Subscription]
    index: SubscriptionIndex
    existing_cards: frozenset[str]
    bindings: Mapping[str, Binding | str]
    with_flow: Mapping[str, Subscription]


def read_match_context(
    store: Tenant, runtime: Runtime, entries: Sequence[LogEntry], enabled: Sequence[Subscription] | None = None
) -> MatchContext:
    """Read the match context for these entries. Raises TransientError if the store is unavailable.

    Subscriptions are read unless `enabled` is given. An unreadable one matches nothing and raises an alarm.
    """
    # Read after the events, so that every subscription created before an append is included.
    if enabled is None:
        enabled = store.part(MongoSubscriptions).enabled(lambda error: _raise_alarm(store, runtime, error))
    events = [entry for entry in entries if isinstance(entry, Event)]
    enabled = _with_future_starts_ignored(store, enabled, events)
    all_attributes = [event.attributes for event in events]
    cards = {attributes.subject for attributes in all_attributes if _needs_card(attributes)}
    boards = {attributes.snapshot.board for attributes in all_attributes if attributes.tells_of_move}
    bots = {bot_id: runtime.bots.get(bot_id) for bot_id in {one.bot_id for one in enabled}}
    with_flow = {bot_id for bot_id, bot in bots.items() if bot is None or bot.flow is not NO_FLOW}
    return MatchContext(
        enabled=enabled,
        index=index_of(enabled),
        existing_cards=store.part(MongoCards).standing(cards) if cards else frozenset(),
        bindings=store.part(MongoBoards).bindings(boards) if boards else {},
        with_flow={one.sub_id: one for one in enabled if one.bot_id in with_flow},
    )


def _with_future_starts_ignored(
    store: Tenant, enabled: Sequence[Subscription], events: Sequence[Event]
) -> Sequence[Subscription]:
    """Let each subscription for all tenants whose start is in the future get every event.

    The server's clock has gone back, so new events seem to precede it. The journal records the result, so that audits
    and backfills agree with the drain. The clock is read only if an event precedes a subscription.
    """
    oldest = min(events, key=lambda event: event.recorded_at, default=None)
    if oldest is None or not any(one.for_all_tenants and one.began_after(oldest) for one in enabled):
        return enabled
    now = store.part(MongoEventLog).head().now
    return [replace(one, catch_up=CatchUp.ALL) if one.begins_in_future(now) else one for one in enabled]


def _raise_alarm(store: Tenant, runtime: Runtime, error: str) -> None:
    runtime.meters.alarm(Alarm.UNREADABLE_SUBSCRIPTION, store.tenant_id, error)
    message = f"tenant {store.tenant_id}: a subscription cannot be read, so it matches nothing: {error}"
    if runtime.log_throttle.is_time(message, runtime.clock.monotonic()):
        _log.error(message)


def placement_of(runtime: Runtime, subscription: Subscription, event: Event, *, keyed: bool = True) -> Placement | None:
    """Return where a launch waits, or None for the default. Errors of a bot's `ordering_key` function propagate."""
    if subscription.mode != DIRECT:
        return None
    bot = runtime.bots.get(subscription.bot_id)
    if bot is not None:
        flow = bot.flow
        scope = key_scope(bot, subscription.sub_id)
        key = flow.key(scope, flow.ordering_key(event.copy())) if keyed and flow.ordering_key else None
        placement = Placement(flow.stored_queue(flow.queue, bot.bot_id), -flow.priority, key, event.seq)
    else:
        task = runtime.tasks.get(subscription.bot_id)
        # Until one of its workers has stored the route, a name like a task's keeps the order that it may need.
        route = task.route if task else subscription.route or Route(ordered="." in subscription.bot_id)
        if subscription.declared and subscription.route and task and not task.declared:
            route = subscription.route  # The task may only have the name of another service's subscriber.
        key = OrderingKey(launch_order(subscription), blocks=False) if keyed and route.ordered else None
        rank = _ORDERED_LAUNCH_RANK if route.ordered else route.rank
        placement = Placement(route.queue, rank, key, event.seq)
    return placement if placement.queue or placement.rank or key else None


def launch_order(subscription: Subscription) -> str:
    """Return the ordering key of a task's launches. Those with a new delay must not wait for an earlier, longer one."""
    delay = f" after {duration_text(subscription.delay)}" if subscription.delay else ""
    return f"{LAUNCH_KEYS}subscription {subscription.sub_id}{delay}"
