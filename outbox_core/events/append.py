"""Build an event from plain keywords, as applications and bots append it."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.domain.errors import EventConflictError, InvalidInputError, OutboxError, TransientError
from outbox_core.domain.event import APP, Attributes, Event, NewEvent, Snapshot
from outbox_core.domain.identity import Id, as_id
from outbox_core.domain.limits import MAX_RULE_ATTRIBUTES_BYTES
from outbox_core.domain.payload import require_json, to_json
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.limits import Limits
    from outbox_core.ports.event_log import Allocation
    from outbox_core.ports.runtime import Entropy, Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.append")


def new_event(  # noqa: PLR0913 - the keywords are the public form of an event
    entropy: Entropy,
    *,
    type: str,  # noqa: A002 - the word of the log
    action: str = "",
    subject: Id = "",
    source: str = APP,
    state: str = "",
    from_state: str = "",
    labels: Iterable[str] = (),
    repo: str = "",
    author: Id = "",
    reason: str = "",
    run_id: Id = "",
    data: object = None,
    trace: Mapping[str, str] | None = None,
    event_id: Id | None = None,
    occurred_at: datetime | None = None,
) -> NewEvent:
    """Return the event; its id is minted here where none is given, before the first try to store it (E46).

    Raises InvalidInputError that names what has the wrong form.
    """
    if isinstance(labels, str) or not isinstance(labels, Iterable):
        raise InvalidInputError(f"labels must be a list of texts, not {labels!r:.80}")
    return NewEvent(
        event_id=as_id(event_id) if event_id is not None else entropy.token(),
        attributes=Attributes(
            source=source,
            type=type,
            action=action,
            subject=as_id(subject),
            snapshot=Snapshot(
                state=state, from_state=from_state, labels=tuple(labels), repo=repo, author=as_id(author)
            ),
            reason=reason,
            run_id=as_id(run_id),
        ),
        data={} if data is None else data if isinstance(data, dict) else to_json(data, "data"),
        trace={} if trace is None else trace,
        occurred_at=occurred_at,
    )


@dataclass(frozen=True, slots=True)
class Appended:
    """An event as the log has it; `duplicate` says that it was there before."""

    event_id: str
    seq: int
    duplicate: bool = False


def append_events(store: TenantStore, runtime: Runtime, events: Sequence[NewEvent]) -> Sequence[Appended]:
    """Append events outside a transaction, in their order under one block of numbers.

    Returns one `Appended` for each, durable on a majority. An event id that the log has, or that stands twice in
    `events`, gives the number it has (E46). Raises InvalidInputError before anything is written (E09), and
    TransientError where the store did not answer clearly for GAP_GRACE: appending the same event ids again is then
    safe, and says what became of them.
    """
    for event in events:
        check_event(event, runtime.limits)
    with runtime.spans.append(store.tenant_id, events) as carrier:
        return _append(store, runtime, traced(events, carrier))


def _append(store: TenantStore, runtime: Runtime, events: Sequence[NewEvent]) -> Sequence[Appended]:
    wanted = first_by_id(events)
    settled: dict[str, Appended] = {}
    owed = False
    give_up = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    while missing := [event for event_id, event in wanted.items() if event_id not in settled]:
        allocation = retry_transient(runtime.clock, give_up, lambda: store.log.allocate(len(missing)))
        owed = owed or not allocation.was_undrained
        settled |= _insert(store, runtime, number_events(store.tenant_id, missing, allocation), give_up)
    if owed:
        # Only where this append turned the tenant from drained to undrained: else a drain is owed already.
        runtime.hints.turn(store.tenant_id)
    warn_if_reused(store, events, settled)
    return [settled[event.event_id] for event in events]


def warn_if_reused(store: TenantStore, events: Sequence[NewEvent], appended: Mapping[str, Appended]) -> None:
    """Log each event that was discarded as a duplicate although its content differs. Never raises a store error."""
    duplicates = [event_id for event_id, result in appended.items() if result.duplicate]
    if not duplicates and len(appended) == len(events):
        return
    kept: dict[str, object] = {}
    with suppress(OutboxError):
        kept.update(store.log.get(duplicates) if duplicates else {})
    for event in events:
        first = kept.setdefault(event.event_id, event)
        if isinstance(first, Event | NewEvent) and (first.attributes, first.data) != (event.attributes, event.data):
            _log.warning(
                "tenant %s: event_id %r was reused with different content, which was not stored; "
                "give each event its own id",
                store.tenant_id,
                event.event_id,
            )


def first_by_id(events: Iterable[NewEvent]) -> dict[str, NewEvent]:
    """Return the first event with each id, in order."""
    first: dict[str, NewEvent] = {}
    for event in events:
        first.setdefault(event.event_id, event)
    return first


def traced(events: Sequence[NewEvent], carrier: Mapping[str, str]) -> Sequence[NewEvent]:
    """Return the events, those that carry no trace context of their own with this one."""
    return [event if event.trace else replace(event, trace=carrier) for event in events] if carrier else events


def check_event(event: NewEvent, limits: Limits) -> None:
    """Raise InvalidInputError where an event could not be stored, or is over a limit."""
    what = f"event {event.event_id}"
    event.attributes.require_storable(f"{what}: the attributes that rules match")
    if event.trace:
        require_json(dict(event.trace), f"{what}: trace", MAX_RULE_ATTRIBUTES_BYTES)
    if event.data:
        require_json(dict(event.data), f"{what}: data", limits.max_event_bytes)
    if not all(isinstance(value, str) for value in event.trace.values()):
        raise InvalidInputError(f"{what}: trace holds something that is not text")


def number_events(tenant_id: str, events: Iterable[NewEvent], allocation: Allocation) -> list[Event]:
    """Give each event its number and the server's time."""
    return [
        Event(
            tenant_id=tenant_id,
            seq=seq,
            event_id=event.event_id,
            attributes=event.attributes,
            data=event.data,
            trace=event.trace,
            occurred_at=event.occurred_at,
            recorded_at=allocation.now,
        )
        for seq, event in zip(allocation.seqs, events, strict=True)
    ]


def tombstone_unused_sequences(store: TenantStore, seqs: Sequence[int]) -> None:
    """Fill numbers that will hold no event, so that no drain waits for them; failing that, the grace heals it."""
    if not seqs:
        return
    try:
        store.log.fill(seqs)
    except OutboxError as error:
        _log.info("tenant %s: %d unused numbers stay for the grace: %s", store.tenant_id, len(seqs), error)


def _insert(store: TenantStore, runtime: Runtime, events: list[Event], give_up: float) -> dict[str, Appended]:
    """Insert numbered events; return those that the log now has. What is missing needs fresh numbers."""
    mine = {event.event_id: event.seq for event in events}
    try:
        # After an unclear answer the same documents go again, same numbers, same ids: never a second event.
        retry_transient(runtime.clock, give_up, lambda: store.log.insert(events))
    except EventConflictError as conflict:
        # An id that exists may be our own, from a try whose answer was lost; its number tells.
        existing = conflict.duplicates
        present = retry_transient(runtime.clock, give_up, lambda: _find_all(store, mine, existing))
        tombstone_unused_sequences(store, [seq for event_id, seq in mine.items() if present.get(event_id, seq) != seq])
        return {event_id: Appended(event_id, seq, duplicate=seq != mine[event_id]) for event_id, seq in present.items()}
    return {event_id: Appended(event_id, seq) for event_id, seq in mine.items()}


def _find_all(store: TenantStore, event_ids: Iterable[str], existing: frozenset[str]) -> Mapping[str, int]:
    """Return the numbers of the ids that the log has; those that it said exist must be among them."""
    present = store.log.find(event_ids)
    if hidden := existing - present.keys():
        # A fresh number would meet the same answer, for ever: its document stands under another event id.
        raise TransientError(f"the log of {store.tenant_id} has event {min(hidden)!r}, and cannot find it")
    return present


def append_in_session(
    store: TenantStore, runtime: Runtime, events: Sequence[NewEvent], session: object
) -> Sequence[Appended]:
    """Append events in the open transaction of the caller's own session; they are visible exactly if it commits (E02).

    Returns one `Appended` for each; an event id that the transaction sees gives the number it has (E46). Numbers are
    taken here, so append last: until the transaction ends the tenant's drain waits before them, and one that is
    aborted leaves them missing for a grace. No hint is sent, since nobody tells of the commit. Raises InvalidInputError
    for an event or a session that will not do, ContentionError where the transaction is undone and must run again (an
    event id that raced, another writer), and TransientError; numbers that were taken are then filled at once.
    """
    for event in events:
        check_event(event, runtime.limits)
    with runtime.spans.append(store.tenant_id, events) as carrier:
        return _append_in_session(store, traced(events, carrier), session)


def _append_in_session(store: TenantStore, events: Sequence[NewEvent], session: object) -> Sequence[Appended]:
    wanted = first_by_id(events)
    with store.transactions.adopt(session) as transaction:
        # The first read pins the transaction's snapshot. A number taken before that could be lower than the number of
        # a transaction whose writes this one goes on to see.
        present = store.log.find(wanted, transaction)
        appended = {event_id: Appended(event_id, seq, duplicate=True) for event_id, seq in present.items()}
        fresh = [event for event_id, event in wanted.items() if event_id not in present]
        if fresh:
            numbered = number_events(store.tenant_id, fresh, store.log.allocate(len(fresh)))
            try:
                store.log.insert(numbered, transaction)
            except OutboxError:
                # Where an event may be in the transaction after all, the tombstone waits, and is refused.
                tombstone_unused_sequences(store, [event.seq for event in numbered])
                raise
            appended |= {event.event_id: Appended(event.event_id, event.seq) for event in numbered}
    warn_if_reused(store, events, appended)
    return [appended[event.event_id] for event in events]
