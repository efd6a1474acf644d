"""Match an event against subscriptions and board bindings. Shared by the drain, repair and explain."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING

from outbox_core.effects.model import LAUNCH, PROJECTION, NewEffect
from outbox_core.events.subscriptions import mismatch

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from outbox_core.effects.model import Attributes
    from outbox_core.events.model import Event
    from outbox_core.events.subscriptions import Subscription

OBSERVATIONAL = "observational"
MACHINE_CAUSED = "machine_caused"
BY_RULES = frozenset({"", OBSERVATIONAL, MACHINE_CAUSED})
"""The skip reasons that `effects_for_event` can return; "" means not skipped."""

_SHARD_SIZE = 1_024
"""Subscriptions per index shard. Each indexed value costs one bit per subscription in its shard."""

_LINEAR_SCAN_MAX = 3
"""Up to this many subscriptions, a linear scan is faster than the index."""

_INDEX_CACHE_SIZE = 16
"""Indexes cached between batches. Building one costs about as much as a linear scan for one event."""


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
    and of who moved the card (E22). `again` sets `NewEffect.again`.
    """
    attributes = event.attributes
    effects = []
    if attributes.tells_of_move and attributes.snapshot.board in bound_boards:
        effects.append(_new_effect(event, PROJECTION, trace, again=again))
    skip = OBSERVATIONAL if attributes.observational else MACHINE_CAUSED if attributes.machine_caused else ""
    if not skip:
        effects.extend(
            _new_effect(event, LAUNCH, trace, subscription, again=again)
            for subscription in subscriptions
            if not subscription.horizon.covers(event.seq) and mismatch(subscription, attributes) is None
        )
    return tuple(effects), skip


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
            bit, term_values = 1 << position, _subscription_values(subscription, label_counts)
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
    match, labels = subscription.match, _folded(subscription.match.labels)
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
