"""Find the `run_once` receipts that a handover had passed to a launch which is now missing."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import AUDIT_CANCELLED
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.engine.model.matches import call_key_of
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.subscriptions.moving import may_have_started, receipts_of, was_handed_over
from outbox_core.subscriptions.past_matches import past_receivers
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Event


def lost_receipts(store: Tenant, missing: Sequence[NewEffect], events: Iterable[Event]) -> dict[str, str | None]:
    """Return the value of RECEIPTS_OF by the id of each missing launch that had one, or None if that is uncertain.

    A started call moves to exactly one successor. If no stored work has its receipts, a missing launch had them. If
    the former call is lost too, nothing shows whether it had started. `events` are those of the missing effects.
    """
    event_ids = {effect.effect_id: effect.event_id for effect in missing if effect.kind == LAUNCH}
    launches = {
        one.effect_id: one
        for one in map(StoredEffect, store.part(MongoAdministeredEffects).history_of(set(event_ids.values())))
    }
    event_ids |= {launch_id: launch.event_id for launch_id, launch in launches.items()}
    call_keys = {launch_id: call_key_of(store.tenant_id, launch_id) for launch_id in event_ids}
    calls = store.part(MongoAdministeredEffects).stored(list(call_keys.values()))
    stored = defaultdict(list)
    lost_ids = defaultdict(list)
    for launch_id, event_id in event_ids.items():
        if work := calls.get(call_keys[launch_id]) or launches.get(launch_id):
            stored[event_id].append(work)
        else:
            lost_ids[event_id].append(launch_id)

    receipts: dict[str, str | None] = {}
    uncertain_ids = _with_lost_cancelled_call(store, events)
    for event_id, launch_ids in lost_ids.items():
        if event_id in uncertain_ids:
            receipts |= dict.fromkeys(launch_ids)
        elif passed := _without_receiver(stored[event_id]):
            is_certain = len(passed) == len(launch_ids) == 1
            receipts |= dict.fromkeys(launch_ids, passed.pop() if is_certain else None)
    return receipts


def _with_lost_cancelled_call(store: Tenant, events: Iterable[Event]) -> set[str]:
    """Return the ids of the events that may have moved away from a call which is no longer stored.

    A handover records the successor's launch in the event, and the cancellation in the audit log.
    """
    given = sorted((event for event in events if event.backfilled), key=lambda event: event.seq)
    if not given:
        return set()
    matched = past_receivers(store, given)
    event_ids = {
        call_key_of(store.tenant_id, name.key(store.tenant_id, event.event_id)): event.event_id
        for event in given
        for name in (*map(LaunchName, matched[event.seq]), *event.backfilled_launches)
    }
    lost = event_ids.keys() - store.part(MongoAdministeredEffects).stored(event_ids).keys()
    return {event_ids[call_key] for call_key in store.part(MongoAuditLog).subjects([AUDIT_CANCELLED], lost)}


def _without_receiver(work: Sequence[StoredEffect]) -> set[str]:
    passed = {receipts_of(one) for one in work if was_handed_over(one) and may_have_started(one)}
    return passed - {receipts_of(one) for one in work if not was_handed_over(one)}
