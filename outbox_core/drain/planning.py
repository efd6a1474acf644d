"""Decide what a batch of a log owes, before anything is written."""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from types import MappingProxyType
from typing import TYPE_CHECKING

from outbox_core.domain.effect import DEAD_EVENT, NewEffect, bounded, classed
from outbox_core.domain.errors import TransientError
from outbox_core.domain.event import Event, Tombstone, Undecodable
from outbox_core.domain.identity import join_key
from outbox_core.drain.matching import effects_for_event, index_of
from outbox_core.ports.telemetry import Alarm

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.board import Binding
    from outbox_core.domain.event import LogEntry
    from outbox_core.domain.poison import Poison
    from outbox_core.domain.subscription import Subscription
    from outbox_core.drain.matching import RuleIndex
    from outbox_core.ports.drain_progress import Cursor
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

VOID = "void"
UNDECODABLE = "undecodable"
POISON = "poison"

CARD_GONE = "card_gone"

_UNTRACED: AbstractContextManager[Mapping[str, str]] = nullcontext(MappingProxyType({}))

_log = logging.getLogger("outbox.drain")


@dataclass(frozen=True, slots=True)
class Batch:
    """The first `length` entries, the rows they owe, the numbers that owe none for a reason, and the poison counts.

    `rules` and `bindings` are what was read to decide it: the enabled rules, and the bound boards that events moved on.
    """

    length: int
    rows: tuple[NewEffect, ...]
    skips: tuple[tuple[int, str], ...]
    poison: Poison
    rules: Sequence[Subscription]
    bindings: Mapping[str, Binding | str]


def plan_batch(
    store: TenantStore, runtime: Runtime, cursor: Cursor, entries: Sequence[LogEntry], refused: Mapping[int, str]
) -> Batch:
    """Normalize, match and encode every entry; cut before the first that fails, and after the one that is too much.

    `refused` names numbers whose rows the store would not take. An entry that fails every time is counted, at most
    once per poison interval, and becomes a dead event when its count is full; one that does not decode at once.
    Raises TransientError where the store does not answer: then nothing is decided at all (E10).
    """
    around = surroundings(store, runtime, entries)
    with runtime.spans.drain(store.tenant_id, [entry for entry in entries if isinstance(entry, Event)]):
        judged = _judge_as_far_as_taken(store, runtime, entries, refused, around)
    failing = {entry.seq: verdict.failure for entry, verdict in judged if verdict.failure}
    poison = cursor.poison.counted(failing, cursor.now, runtime.limits.poison_interval)
    rows: list[NewEffect] = []
    skips: list[tuple[int, str]] = []
    length = 0
    for entry, found in judged:
        verdict = found
        if verdict.failure:
            if poison.counts.get(entry.seq, 0) < runtime.limits.poison_ticks or not isinstance(entry, Event):
                break
            dead = _dead_event(store, entry, verdict.failure, verdict.failure_class)
            verdict = Verdict(rows=(dead,), skip=POISON)
        length += 1
        rows.extend(verdict.rows)
        if verdict.skip:
            skips.append((entry.seq, verdict.skip))
        if len(rows) >= runtime.limits.batch_rows:
            break
    return Batch(length, tuple(rows), tuple(skips), poison, around.enabled, around.bindings)


def _judge_as_far_as_taken(
    store: TenantStore,
    runtime: Runtime,
    entries: Sequence[LogEntry],
    refused: Mapping[int, str],
    around: MatchContext,
) -> list[tuple[LogEntry, Verdict]]:
    """Judge every entry up to the one at which the batch is full; with many rules the rest would cost many times that.

    Where one fails the batch ends before it, and the rest is judged all the same: what fails there counts as well.
    """
    judged: list[tuple[LogEntry, Verdict]] = []
    rows, failed = 0, False
    for entry in entries:
        verdict = _refused(refused[entry.seq]) if entry.seq in refused else _judge(store, runtime, entry, around)
        judged.append((entry, verdict))
        rows += len(verdict.rows)
        failed = failed or bool(verdict.failure)
        if rows >= runtime.limits.batch_rows and not failed:
            break
    return judged


def _judge(store: TenantStore, runtime: Runtime, entry: LogEntry, around: MatchContext) -> Verdict:
    match entry:
        case Tombstone():
            return Verdict(skip=VOID)
        case Undecodable():
            return Verdict(rows=(_dead_event(store, entry, entry.error, "UndecodableEvent"),), skip=UNDECODABLE)
        case Event():
            return match_event(store, runtime, entry, around)


def _refused(reason: str) -> Verdict:
    return Verdict(failure=reason, failure_class="RowRefused")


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
class Verdict:
    """Rows, the reason why there are none whatever the rules say, or what failed, with its class."""

    rows: tuple[NewEffect, ...] = ()
    skip: str = ""
    failure: str = ""
    failure_class: str = ""


def match_event(
    store: TenantStore, runtime: Runtime, event: Event, around: MatchContext, *, again: bool = False
) -> Verdict:
    """Decide from what the event recorded, never from what its card is now (E17); the card must only still exist.

    `again` is that of the rows. Raises TransientError where the store does not answer; whatever else goes wrong is the
    event's own failure.
    """
    try:
        return _match(store, runtime, event, around, again=again)
    except TransientError:
        raise
    except Exception as error:  # noqa: BLE001 - the named edge: normalizing and matching one event
        name = type(error).__name__
        return Verdict(failure=bounded(f"{name}: {error}"), failure_class=classed(name))


def _match(store: TenantStore, runtime: Runtime, event: Event, around: MatchContext, *, again: bool) -> Verdict:
    seen = event.attributes
    if seen.concerns_card and not seen.tells_of_deletion and seen.subject not in around.standing:
        return Verdict(skip=CARD_GONE)
    # A context of its own is made only where there is one to continue.
    with runtime.spans.drained(event) if event.trace else _UNTRACED as trace:
        rows, skip = effects_for_event(event, around.rules.candidates(seen), around.bindings, trace, again=again)
        for row in rows:
            store.effects.check(row)
    return Verdict(rows=rows, skip=skip)


@dataclass(frozen=True, slots=True)
class MatchContext:
    """What the events of a batch are judged by, each read once."""

    enabled: Sequence[Subscription]
    rules: RuleIndex
    standing: frozenset[str]
    bindings: Mapping[str, Binding | str]


def surroundings(store: TenantStore, runtime: Runtime, entries: Sequence[LogEntry]) -> MatchContext:
    """Return what these entries are judged by now; raises TransientError where the store does not answer.

    A rule that cannot be read matches nothing, and raises an alarm.
    """
    # After the events: a rule that was answered for before an event was appended is then among these.
    enabled = store.subscriptions.enabled(lambda error: _raise_alarm(store, runtime, error))
    seen = [entry.attributes for entry in entries if isinstance(entry, Event)]
    cards = {one.subject for one in seen if one.concerns_card and not one.tells_of_deletion}
    boards = {one.snapshot.board for one in seen if one.tells_of_move}
    return MatchContext(
        enabled=enabled,
        rules=index_of(enabled),
        standing=store.cards.standing(cards) if cards else frozenset(),
        bindings=store.boards.bindings(boards) if boards else {},
    )


def _raise_alarm(store: TenantStore, runtime: Runtime, error: str) -> None:
    runtime.meters.alarm(Alarm.UNREADABLE_RULE, store.tenant_id, error)
    said = f"tenant {store.tenant_id}: a subscription cannot be read, so it matches nothing: {error}"
    if runtime.said.is_time(said, runtime.clock.monotonic()):
        _log.error(said)
