"""Stage published events, and move them to the log after their commit.

The move takes no lock, so any number of processes can make it at once, and a crash may follow any of its writes:

1. Allocate the numbers. If a crash leaves them unused, a drain tombstones them as soon as a later event waits.
2. Insert the events in order, and stop at the first whose id or number is taken. So each event follows the earlier
   ones, whichever process has stored those.
3. Mark the staged effects as done. Otherwise the next move finds their events in the log, and only marks them.
"""

from __future__ import annotations

import json
import logging
import zlib
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import effect_label
from outbox_core.common.system import retry_transient
from outbox_core.engine.keys.staged import EVENTS_KEY, RELAY
from outbox_core.engine.model.chunks import packed, unpacked
from outbox_core.engine.model.effect import NewTask
from outbox_core.errors import TransientError
from outbox_core.events.model import TenantEvent
from outbox_core.events.numbering import first_by_id, number_events, reused_event_ids, tombstone_unused_sequences
from outbox_core.events.rows import DAMAGE, EVENT_FORMAT, decode_event, describe_event, encode_event

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Stores, Tenant
    from outbox_core.events.model import Event, NewEvent
    from outbox_core.events.store.model import Allocation, StagedEvent
    from outbox_core.events.store.staged import MongoStagedEvents

_log = logging.getLogger("outbox.relay")


def stage_in_session(store: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent], session: object) -> None:
    """Stage events in the caller's open transaction. Raises as `append_in_session` does."""
    from outbox_core.events.store.staged import MongoStagedEvents  # noqa: PLC0415

    with store.transactions.adopt(session) as transaction:
        store.part(MongoStagedEvents).add(staging_calls(store.tenant_id, runtime, events), transaction)
    transaction.note_staged(store.tenant_id, events)


def stage_if_others_wait(store: Tenant, runtime: EngineRuntime, events: Sequence[NewEvent]) -> bool:
    """Stage events behind those that are staged, and return True. Otherwise nothing is written."""
    from outbox_core.events.store.staged import MongoStagedEvents  # noqa: PLC0415

    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    if not retry_transient(runtime.clock, deadline, store.part(MongoStagedEvents).exist):
        return False
    calls = staging_calls(store.tenant_id, runtime, events)
    retry_transient(runtime.clock, deadline, lambda: store.part(MongoStagedEvents).add(calls))
    runtime.hints.turn(store.tenant_id)
    return True


def staging_calls(tenant_id: str, runtime: EngineRuntime, events: Sequence[NewEvent]) -> list[NewTask]:
    """Return the calls that hold events.

    Their ids are random, so that a transaction which stays open does not hold up another with the same event id.
    """
    calls = []
    for event in events:
        published = TenantEvent(tenant_id, event)
        request = {"args": [0, packed(encode_event(published))], "kwargs": {}}
        message = json.dumps({**request, "argsrepr": f"({describe_event(published)})"})
        task_id = f"event:{runtime.entropy.token()}"
        calls.append(NewTask(tenant_id=tenant_id, task_id=task_id, bot_id=RELAY, message=message, key=EVENTS_KEY))
    return calls


def allocate_after_staged(store: Tenant, runtime: EngineRuntime, count: int, *, direct: bool = False) -> Allocation:
    """Allocate sequence numbers above those of every event that has committed, even if it is still staged.

    A tenant that has never staged an event pays no command for this.
    """
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    if not store.part(MongoEventLog).has_staged and (
        allocation := store.part(MongoEventLog).allocate_unless_staged(count, direct=direct)
    ):
        return allocation
    relay_tenant(store, runtime)
    return store.part(MongoEventLog).allocate(count, direct=direct)


def relay_tenant(store: Tenant, runtime: EngineRuntime) -> None:
    """Move all of a tenant's staged events to its log. Raises TransientError if that takes longer than GAP_GRACE."""
    from outbox_core.events.store.staged import MongoStagedEvents  # noqa: PLC0415

    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    if not store.part(MongoStagedEvents).exist(to_move=True):
        return
    while EventRelay(store.part(MongoStagedEvents), lambda _: store, runtime).move(may_exist=True):
        if runtime.clock.monotonic() >= deadline:
            raise TransientError(f"tenant {store.tenant_id}: earlier events still wait for a worker; try again")


class EventRelay:
    """Moves the staged events of the tenants of one store handle."""

    def __init__(self, staged: MongoStagedEvents, stores: Stores, runtime: EngineRuntime) -> None:
        self._staged = staged
        self._stores = stores
        self._runtime = runtime

    def move(self, *, may_exist: bool = False) -> set[str]:
        """Move one batch, and return the tenants that need another. Raises TransientError.

        With `may_exist`, the events are first looked up in the log, which costs a command for each tenant.
        """
        waiting, more = self._staged.waiting(self._runtime.limits.event_batch)
        by_tenant = self._decoded(waiting)
        new = {tenant_id: self._new(tenant_id, own, may_exist=may_exist) for tenant_id, own in by_tenant.items()}
        stopped = self._append({tenant_id: own for tenant_id, own in new.items() if own})
        moved = [one for tenant_id, own in by_tenant.items() if tenant_id not in stopped for one in own]
        self._staged.end([one.effect_id for one in moved])
        return {*more, *stopped}

    def _decoded(self, waiting: Sequence[StagedEvent]) -> dict[str, dict[StagedEvent, NewEvent]]:
        """Return each tenant's events in order."""
        by_tenant: dict[str, dict[StagedEvent, NewEvent]] = defaultdict(dict)
        for staged in waiting:
            if event := read_staged(staged):
                by_tenant[staged.tenant_id][staged] = event
            else:
                self._set_aside(staged)
        return by_tenant

    def _set_aside(self, staged: StagedEvent) -> None:
        """Let the event's task run. It fails with the cause, and the later events go on."""
        self._staged.set_aside(staged.effect_id)
        _log.warning("a published event could not be stored, and is kept in %s", effect_label(staged.effect_id))

    def _new(
        self, tenant_id: str, events: dict[StagedEvent, NewEvent], *, may_exist: bool
    ) -> dict[StagedEvent, NewEvent]:
        """Leave out the events whose ids are used by an earlier one. Those that are set aside also leave `events`."""
        from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

        store = self._stores(tenant_id)
        first = first_by_id(events.values())
        stored = store.part(MongoEventLog).find(first) if may_exist else {}
        checks = self._runtime.checks
        in_order = list(events)
        for position, reused in reused_event_ids(store, checks, list(events.values()), list(stored)).items():
            if reused.is_refused(checks):
                self._set_aside(in_order[position])
                del events[in_order[position]]
            else:
                reused.report(checks)
        return {
            staged: event
            for staged, event in events.items()
            if event is first[event.event_id] and event.event_id not in stored
        }

    def _append(self, by_tenant: Mapping[str, Mapping[StagedEvent, NewEvent]]) -> set[str]:
        """Store events in the log, and return the tenants of those that may be missing."""
        if not by_tenant:
            return set()
        allocations = self._staged.allocate({tenant_id: len(own) for tenant_id, own in by_tenant.items()})
        numbered: dict[StagedEvent, Event] = {}
        for tenant_id, allocation in allocations.items():
            own = by_tenant[tenant_id]
            for staged, event in zip(own, number_events(tenant_id, own.values(), allocation), strict=True):
                numbered[staged] = replace(event, recorded_at=staged.published_at or event.recorded_at)
        stopped = set(allocations)
        try:
            stops = self._staged.insert(list(numbered.values()))
            stopped = {stop.event.tenant_id for stop in stops}
        finally:
            for tenant_id in stopped:
                tombstone_unused_sequences(self._stores(tenant_id), allocations[tenant_id].seqs)
        refused = [stop.event for stop in stops if stop.is_refused]
        for staged in [staged for staged, event in numbered.items() if event in refused]:
            self._set_aside(staged)
        for tenant_id, allocation in allocations.items():
            if not allocation.was_undrained:
                self._runtime.hints.turn(tenant_id)
        return stopped | (by_tenant.keys() - allocations.keys())


def read_staged(staged: StagedEvent) -> NewEvent | None:
    """Return the event, or None if the effect is damaged, or was written by a later release."""
    try:
        content = json.loads(unpacked(json.loads(staged.message)["args"][1]))
        published = decode_event(content) if int(content["format"]) == EVENT_FORMAT else None
    except (*DAMAGE, zlib.error):
        return None
    return published.event if published and published.tenant_id == staged.tenant_id else None
