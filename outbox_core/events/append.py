"""Build, validate and append events, on their own or in the caller's MongoDB session."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.django_schemas import schema_headers
from outbox_core.common.ids import Id, as_id
from outbox_core.common.limits import DEFAULT_EVENT_BYTES, MAX_ATTRIBUTES_BYTES, MAX_COMMAND_ROWS
from outbox_core.common.payload import json_bytes, require_json, to_json
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.causes import trace_of_event
from outbox_core.engine.model.effect import APP, Attributes, Snapshot
from outbox_core.errors import EventConflictError, InvalidInputError, OutboxError, TransientError
from outbox_core.events.model import Event, NewEvent
from outbox_core.events.numbering import check_reused, first_by_id, number_events, tombstone_unused_sequences
from outbox_core.events.staged_events import allocate_after_staged, stage_if_others_wait

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Entropy
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.store.model import Allocation


@dataclass(frozen=True, slots=True)
class Appended:
    """The result of an append. `duplicate` is true if the event was already in the log."""

    event_id: str
    seq: int
    duplicate: bool = False


def new_event(  # noqa: PLR0913 - one keyword per event field
    entropy: Entropy,
    *,
    type: str,  # noqa: A002 - the event field's name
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
    """Build an event. Raises InvalidInputError naming the invalid field.

    A missing id is generated here, so that every attempt to store the event uses the same one.
    """
    if isinstance(labels, str) or not isinstance(labels, Iterable):
        raise InvalidInputError(f"labels must be a list of strings, not {labels!r:.80}")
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
        data=_as_data(data),
        trace={} if trace is None else trace,
        occurred_at=occurred_at,
    )


_EVENT_FIELDS = tuple(inspect.signature(new_event).parameters)[1:]


def event_of_fields(entropy: Entropy, fields: object, what: str) -> NewEvent:
    """Build an event from a mapping of the keywords of `new_event`. Raises InvalidInputError, naming `what`."""
    if not isinstance(fields, Mapping):
        raise InvalidInputError(f"{what}: expected a dict of event fields, not {fields!r:.80}")
    if unknown := [name for name in fields if name not in _EVENT_FIELDS]:
        raise InvalidInputError(
            f"{what}: unknown event field {unknown[0]!r:.40}; valid fields: {', '.join(_EVENT_FIELDS)}"
        )
    if "type" not in fields:
        raise InvalidInputError(f"{what}: an event needs a type")
    return new_event(entropy, **fields)


def _as_data(data: object) -> Mapping[str, Any]:
    if data is None:
        return {}
    return data if isinstance(data, dict) else to_json(data, "data")  # NewEvent converts and copies a dict.


def append_events(store: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent]) -> Sequence[Appended]:
    """Append events in order, outside a transaction, with one block of sequence numbers.

    Returns one `Appended` per event once it is majority-committed. An id that is already in the log, or repeated in
    `events`, gets its original sequence number. Raises InvalidInputError before writing anything, and
    TransientError after GAP_GRACE without a clear response; retrying with the same event ids is safe.
    """
    data_bytes = sum(check_event(event, runtime.limits) for event in events)
    allocate = partial(allocate_after_staged, store, runtime)
    with runtime.spans.append(store.tenant_id, events) as carrier:
        return _append(store, runtime, traced(events, carrier), allocate, data_bytes)


def publish_events(store: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent]) -> None:
    """Like `append_events`. Nobody waits for the numbers, so the events may be staged behind those that are."""
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    if not store.part(MongoEventLog).has_staged:
        append_events(store, runtime, events)
    elif not stage_if_others_wait(store, runtime, events):
        data_bytes = sum(json_bytes(dict(event.data), "data") for event in events)
        _append(store, runtime, events, store.part(MongoEventLog).allocate, data_bytes)


def _append(
    store: Tenant,
    runtime: EngineRuntime,
    events: Sequence[NewEvent],
    allocate: Callable[..., Allocation],
    data_bytes: int,
) -> Sequence[Appended]:
    by_id = first_by_id(events)
    appended: dict[str, Appended] = {}
    needs_hint = False
    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    is_quick = _is_one_small_command(len(events), data_bytes)
    while missing := [event for event_id, event in by_id.items() if event_id not in appended]:
        allocation = retry_transient(runtime.clock, deadline, partial(allocate, len(missing), direct=is_quick))
        is_quick = False  # If the insert loses its numbers, the next one gets the whole grace period.
        needs_hint = needs_hint or not allocation.was_undrained
        appended |= _insert(store, runtime, number_events(store.tenant_id, missing, allocation), deadline)
    if needs_hint:
        # If the tenant was already undrained, a drain is already pending.
        runtime.hints.turn(store.tenant_id)
    check_reused(store, runtime.checks, events, duplicate_ids(appended))
    return [appended[event.event_id] for event in events]


def _is_one_small_command(count: int, data_bytes: int) -> bool:
    """Of several commands, only the earlier ones could lose their numbers, which would change the events' order."""
    return count == 1 or (count <= MAX_COMMAND_ROWS and data_bytes <= DEFAULT_EVENT_BYTES)


def _insert(store: Tenant, runtime: EngineRuntime, events: list[Event], deadline: float) -> dict[str, Appended]:
    """Insert events and return those now in the log. The others need new sequence numbers."""
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    allocated = {event.event_id: event.seq for event in events}
    try:
        # A retry sends the same ids and sequence numbers, so it cannot create a second event.
        retry_transient(runtime.clock, deadline, lambda: store.part(MongoEventLog).insert(events))
    except EventConflictError as conflict:
        # A duplicate with our sequence number is our own write, from an attempt whose response was lost.
        find = partial(_find_all, store, allocated, conflict.duplicates)
        stored_seqs = retry_transient(runtime.clock, deadline, find)
        tombstone_unused_sequences(
            store, [seq for event_id, seq in allocated.items() if stored_seqs.get(event_id, seq) != seq]
        )
        return {
            event_id: Appended(event_id, seq, duplicate=seq != allocated[event_id])
            for event_id, seq in stored_seqs.items()
        }
    return as_appended(allocated)


def _find_all(store: Tenant, event_ids: Iterable[str], duplicates: frozenset[str]) -> Mapping[str, int]:
    """Return the stored sequence numbers by event id. Raises TransientError if a reported duplicate is missing."""
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    stored_seqs = store.part(MongoEventLog).find(event_ids)
    if not_found := duplicates - stored_seqs.keys():
        # The document with this key has a different event id, so a new sequence number would conflict forever.
        raise TransientError(
            f"tenant {store.tenant_id}: the log reports event {min(not_found)!r} as a duplicate but cannot find it"
        )
    return stored_seqs


def append_in_session(
    store: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent], session: object
) -> Sequence[Appended]:
    """Append events in the caller's open transaction. They become visible only if it commits.

    Returns one `Appended` per event; an id that the transaction already sees gets its original sequence number.
    Append last: the drain waits at the allocated sequence numbers until the transaction ends, even if its process
    dies. The hint is sent when the transaction has ended.

    Raises InvalidInputError for an invalid event or session, ContentionError if a conflict aborted the transaction and
    it must be retried, and TransientError. Allocated sequence numbers are then tombstoned immediately.
    """
    for event in events:
        check_event(event, runtime.limits)
    append_own_staged(store, runtime, session)
    with runtime.spans.append(store.tenant_id, events) as carrier:
        return _append_in_session(store, runtime, traced(events, carrier), session)


def append_own_staged(store: Tenant, runtime: EngineRuntime, session: object) -> None:
    """Append the events that the session's transaction has staged, so that they precede those that it appends next."""
    with store.transactions.adopt(session) as transaction:
        earlier = transaction.take_staged(store.tenant_id)
    if earlier:
        _append_in_session(store, runtime, earlier, session)


def _append_in_session(
    store: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent], session: object
) -> Sequence[Appended]:
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    by_id = first_by_id(events)
    with store.transactions.adopt(session) as transaction:
        # Read first to pin the snapshot. A sequence number allocated earlier could be lower than that of a transaction
        # whose writes this one later sees.
        stored_seqs = store.part(MongoEventLog).find(by_id, transaction)
        appended = as_appended(stored_seqs, duplicate=True)
        new_events = [event for event_id, event in by_id.items() if event_id not in stored_seqs]
        if new_events:
            allocation = allocate_after_staged(store, runtime, len(new_events))
            numbered = number_events(store.tenant_id, new_events, allocation)
            fill = partial(tombstone_unused_sequences, store, [event.seq for event in numbered])
            try:
                store.part(MongoEventLog).insert(numbered, transaction)
            except OutboxError:
                # If the insert did succeed, the tombstone waits for the transaction and cannot replace its event.
                fill()
                raise
            transaction.on_end(failed=fill)
            appended |= as_appended({event.event_id: event.seq for event in numbered})
    check_reused(store, runtime.checks, events, duplicate_ids(appended))
    return [appended[event.event_id] for event in events]


def check_event(event: NewEvent, limits: Limits) -> int:
    """Return the size of the event's data. Raises InvalidInputError if it cannot be stored or exceeds a limit."""
    label = f"event {event.event_id}"
    event.attributes.require_storable(f"{label}: the set of attributes that subscriptions match")
    if event.trace:
        require_json(dict(event.trace), f"{label}: trace", MAX_ATTRIBUTES_BYTES)
    data_bytes = require_json(dict(event.data), f"{label}: data", limits.max_event_bytes) if event.data else 0
    if not all(isinstance(value, str) for value in event.trace.values()):
        raise InvalidInputError(f"{label}: trace values must be strings")
    return data_bytes


def traced(events: Sequence[NewEvent], carrier: Mapping[str, str]) -> Sequence[NewEvent]:
    """Add the trace context `carrier` to events that have none, and the current run's cause to all."""
    schema = schema_headers()
    cause = trace_of_event()
    if not (carrier or schema or cause):
        return events
    return [replace(event, trace={**schema, **(event.trace or carrier), **cause}) for event in events]


def as_appended(seqs: Mapping[str, int], *, duplicate: bool = False) -> dict[str, Appended]:
    """Return the results for sequence numbers given by event id."""
    return {event_id: Appended(event_id, seq, duplicate) for event_id, seq in seqs.items()}


def duplicate_ids(appended: Mapping[str, Appended]) -> list[str]:
    """Return the ids that were in the log already."""
    return [event_id for event_id, result in appended.items() if result.duplicate]
