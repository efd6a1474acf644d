"""Find the `run_once` receipts that a handover had passed to a launch which is now missing."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.effects.matches import call_key_of
from outbox_core.effects.model import LAUNCH
from outbox_core.effects.repeats import RECEIPTS_OF
from outbox_core.effects.stored import StoredEffect
from outbox_core.events.moving import has_started, was_handed_over

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.effects.model import NewEffect
    from outbox_core.store import TenantStore


def lost_receipts(store: TenantStore, missing: Sequence[NewEffect]) -> dict[str, str | None]:
    """Return the value of RECEIPTS_OF by the id of each missing launch that had one, or None if that is uncertain.

    A started call moves to exactly one successor. If no stored work has its receipts, a missing launch had them.
    """
    event_ids = {effect.effect_id: effect.event_id for effect in missing if effect.kind == LAUNCH}
    launches = {one.effect_id: one for one in map(StoredEffect, store.effects.history_of(set(event_ids.values())))}
    event_ids |= {launch_id: launch.event_id for launch_id, launch in launches.items()}
    call_keys = {launch_id: call_key_of(store.tenant_id, launch_id) for launch_id in event_ids}
    calls = store.effects.stored(list(call_keys.values()))
    stored = defaultdict(list)
    lost_ids = defaultdict(list)
    for launch_id, event_id in event_ids.items():
        if work := calls.get(call_keys[launch_id]) or launches.get(launch_id):
            stored[event_id].append(work)
        else:
            lost_ids[event_id].append(launch_id)

    receipts: dict[str, str | None] = {}
    for event_id, launch_ids in lost_ids.items():
        if passed := _without_receiver(stored[event_id]):
            is_certain = len(passed) == len(launch_ids) == 1
            receipts |= dict.fromkeys(launch_ids, passed.pop() if is_certain else None)
    return receipts


def _without_receiver(work: Sequence[StoredEffect]) -> set[str]:
    passed = {_receipts_of(one) for one in work if was_handed_over(one) and has_started(one)}
    return passed - {_receipts_of(one) for one in work if not was_handed_over(one)}


def _receipts_of(work: StoredEffect) -> str:
    return work.trace_entry(RECEIPTS_OF) or work.effect_id
