"""Plan the effects for a batch of log entries, before anything is written."""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from types import MappingProxyType
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.effects.flow import NO_FLOW, Placement
from outbox_core.effects.model import DEAD_EVENT, NewEffect
from outbox_core.effects.outcomes import bounded, bounded_error_class
from outbox_core.errors import TransientError
from outbox_core.events.bots import launch_arguments
from outbox_core.events.matching import effects_for_event, index_of
from outbox_core.events.model import Event, Tombstone, Undecodable
from outbox_core.events.store import JournalEntry
from outbox_core.events.subscriptions import DIRECT
from outbox_core.telemetry.meters import Alarm

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.boards.model import Binding
    from outbox_core.events.matching import SubscriptionIndex
    from outbox_core.events.model import LogEntry, Poison
    from outbox_core.events.store import Cursor
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore


VOID = "void"
UNDECODABLE = "undecodable"
POISON = "poison"

CARD_GONE = "card_gone"

_UNTRACED: AbstractContextManager[Mapping[str, str]] = nullcontext(MappingProxyType({}))

_log = logging.getLogger("outbox.drain")

_LAUNCHES = "#launch"
"""All tasks share their keys, so their launches do too."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The plan for the first `length` entries: effects (`rows`), skip reasons by sequence number, and poison counts.

    `rules` and `bindings` are the enabled subscriptions and the board bindings that the plan used.
    """

    length: int
    rows: tuple[NewEffect, ...]
    skips: tuple[tuple[int, str], ...]
    poison: Poison
    rules: Sequence[Subscription]
    bindings: Mapping[str, Binding | str]

    def journal_entry(self, entry_id: str, cursor: Cursor, subscription_set_id: str) -> JournalEntry:
        """Return the record of this batch, which starts right after `cursor`."""
        return JournalEntry(
            entry_id=entry_id,
            follows=cursor.entry_id,
            first_seq=cursor.seq + 1,
            last_seq=cursor.seq + self.length,
            rows=len(self.rows),
            skips=self.skips,
            rules=subscription_set_id,
            boards=tuple(sorted(self.bindings)),
        )


def plan_batch(
    store: TenantStore,
    runtime: Runtime,
    cursor: Cursor,
    entries: Sequence[LogEntry],
    refused: Mapping[int, str],
    enabled: Sequence[Subscription] | None = None,
) -> Batch:
    """Match and validate entries, ending the batch before the first failure or once it has BATCH_ROWS effects.

    `refused` maps sequence numbers to the reason why the store rejected their effects. A failure counts at most once
    per POISON_INTERVAL, and the event is dead-lettered at POISON_TICKS. An undecodable entry is dead-lettered
    immediately. Raises TransientError, with nothing planned, if the store is unavailable (E10).
    """
    context = read_match_context(store, runtime, entries, enabled)
    with runtime.spans.drain(store.tenant_id, [entry for entry in entries if isinstance(entry, Event)]):
        verdicts = _match_until_full(store, runtime, entries, refused, context)
    failing = {entry.seq: verdict.failure for entry, verdict in verdicts if verdict.failure}
    poison = cursor.poison.counted(failing, cursor.now, runtime.limits.poison_interval)
    effects: list[NewEffect] = []
    skips: list[tuple[int, str]] = []
    length = 0
    for entry, original in verdicts:
        verdict = original
        if verdict.failure:
            if poison.counts.get(entry.seq, 0) < runtime.limits.poison_ticks or not isinstance(entry, Event):
                break
            dead = _dead_event(store, entry, verdict.failure, verdict.failure_class)
            verdict = EventMatches(rows=(dead,), skip=POISON)
        length += 1
        effects.extend(verdict.rows)
        if verdict.skip:
            skips.append((entry.seq, verdict.skip))
        if len(effects) >= runtime.limits.batch_rows:
            break
    return Batch(length, tuple(effects), tuple(skips), poison, context.enabled, context.bindings)


def _match_until_full(
    store: TenantStore,
    runtime: Runtime,
    entries: Sequence[LogEntry],
    refused: Mapping[int, str],
    context: MatchContext,
) -> list[tuple[LogEntry, EventMatches]]:
    """Match entries until the batch is full, because matching the rest is expensive with many subscriptions.

    After a failure all remaining entries are matched, so that their failures are counted in the same pass.
    """
    verdicts: list[tuple[LogEntry, EventMatches]] = []
    effect_count, failed = 0, False
    for entry in entries:
        verdict = _refused(refused[entry.seq]) if entry.seq in refused else _match_entry(store, runtime, entry, context)
        verdicts.append((entry, verdict))
        effect_count += len(verdict.rows)
        failed = failed or bool(verdict.failure)
        if effect_count >= runtime.limits.batch_rows and not failed:
            break
    return verdicts


def _match_entry(store: TenantStore, runtime: Runtime, entry: LogEntry, context: MatchContext) -> EventMatches:
    match entry:
        case Tombstone():
            return EventMatches(skip=VOID)
        case Undecodable():
            return EventMatches(rows=(_dead_event(store, entry, entry.error, "UndecodableEvent"),), skip=UNDECODABLE)
        case Event():
            return match_event(store, runtime, entry, context)


def _refused(reason: str) -> EventMatches:
    return EventMatches(failure=reason, failure_class="RowRefused")


def _dead_event(store: TenantStore, entry: Event | Undecodable, error: str, error_class: str) -> NewEffect:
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

    rows: tuple[NewEffect, ...] = ()
    skip: str = ""
    failure: str = ""
    failure_class: str = ""


def match_event(
    store: TenantStore, runtime: Runtime, event: Event, context: MatchContext, *, again: bool = False
) -> EventMatches:
    """Match the event's recorded attributes. Its card must still exist, but its current state is ignored (E17).

    `again` sets `NewEffect.again`. Raises TransientError if the store is unavailable; any other error is returned as
    the event's failure.
    """
    try:
        return _match(store, runtime, event, context, again=again)
    except TransientError:
        raise
    except Exception as error:  # noqa: BLE001 - one bad event must not crash the drain
        name = type(error).__name__
        return EventMatches(failure=bounded(f"{name}: {error}"), failure_class=bounded_error_class(name))


def _match(store: TenantStore, runtime: Runtime, event: Event, context: MatchContext, *, again: bool) -> EventMatches:
    attributes = event.attributes
    if (
        attributes.concerns_card
        and not attributes.tells_of_deletion
        and attributes.subject not in context.existing_cards
    ):
        return EventMatches(skip=CARD_GONE)
    # Start a span only if the event has a trace to continue.
    with runtime.spans.drained(event) if event.trace else _UNTRACED as trace:
        effects, skip = effects_for_event(
            event, context.index.candidates(attributes), context.bindings, trace, again=again
        )
        for effect in effects:
            store.effects.check(effect)
    if context.with_flow:
        effects = tuple(_placed(runtime, one, context.with_flow.get(one.sub_id), event) for one in effects)
    return EventMatches(rows=effects, skip=skip)


def _placed(runtime: Runtime, effect: NewEffect, subscription: Subscription | None, event: Event) -> NewEffect:
    if subscription is None:
        return effect
    try:
        placement = placement_of(runtime, subscription, event)
    except Exception:  # noqa: BLE001 - the executor calls the key function again, and dead-letters only this effect
        placement = placement_of(runtime, subscription, event, keyed=False)
    return replace(effect, placement=placement)


@dataclass(frozen=True, slots=True)
class MatchContext:
    """The state that a batch is matched against, read once per batch."""

    enabled: Sequence[Subscription]
    index: SubscriptionIndex
    existing_cards: frozenset[str]
    bindings: Mapping[str, Binding | str]
    with_flow: Mapping[str, Subscription] = field(default_factory=dict)


def read_match_context(
    store: TenantStore, runtime: Runtime, entries: Sequence[LogEntry], enabled: Sequence[Subscription] | None = None
) -> MatchContext:
    """Read the match context for these entries. Raises TransientError if the store is unavailable.

    Subscriptions are read unless `enabled` is given. An unreadable one matches nothing and raises an alarm.
    """
    # Read after the events, so that every subscription created before an append is included.
    if enabled is None:
        enabled = store.subscriptions.enabled(lambda error: _raise_alarm(store, runtime, error))
    all_attributes = [entry.attributes for entry in entries if isinstance(entry, Event)]
    cards = {
        attributes.subject
        for attributes in all_attributes
        if attributes.concerns_card and not attributes.tells_of_deletion
    }
    boards = {attributes.snapshot.board for attributes in all_attributes if attributes.tells_of_move}
    with_flow = {bot_id for bot_id in {one.bot_id for one in enabled} if runtime.flow(bot_id) is not NO_FLOW}
    return MatchContext(
        enabled=enabled,
        index=index_of(enabled),
        existing_cards=store.cards.standing(cards) if cards else frozenset(),
        bindings=store.boards.bindings(boards) if boards else {},
        with_flow={one.sub_id: one for one in enabled if one.bot_id in with_flow},
    )


def _raise_alarm(store: TenantStore, runtime: Runtime, error: str) -> None:
    runtime.meters.alarm(Alarm.UNREADABLE_SUBSCRIPTION, store.tenant_id, error)
    message = f"tenant {store.tenant_id}: a subscription cannot be read, so it matches nothing: {error}"
    if runtime.log_throttle.is_time(message, runtime.clock.monotonic()):
        _log.error(message)


def placement_of(runtime: Runtime, subscription: Subscription, event: Event, *, keyed: bool = True) -> Placement | None:
    """Return where a launch waits, or None for the default. Errors of the `ordering_key` function propagate.

    The launch of a task only enqueues it, so it needs the task's order but not its queue or limits.
    """
    bot_id = subscription.bot_id
    flow = runtime.flow(bot_id)
    if flow is NO_FLOW or subscription.mode != DIRECT:
        return None
    is_bot, key = runtime.bots.get(bot_id) is not None, None
    if keyed and (function := flow.ordering_key):
        value = function(event.copy()) if is_bot else function(**launch_arguments(subscription, event))
        key = flow.key(bot_id if is_bot else _LAUNCHES, value)
    queue = flow.stored_queue(flow.queue, bot_id) if is_bot else ""
    return Placement(queue, -flow.priority, key, event.seq) if queue or flow.priority or key else None
