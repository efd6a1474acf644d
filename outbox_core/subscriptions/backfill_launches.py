"""Where the launches of a backfill wait, and what a worker does for them.

They have BACKFILL_RANK, which their calls inherit. Those of an ordered task wait for a key of their own, so that live
launches pass them. So do those of a bot that the backfill's process has not imported: the bot may have an ordering key,
which only a worker can compute. Workers move these to the bot's own place one at a time, which keeps their order.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.flow import BACKFILL_RANK, LAUNCH_KEYS, OrderingKey, Placement
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.errors import AccessDeniedError
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import DIRECT
from outbox_core.events.transaction import commit_outcome, run_in_transaction

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import Effect, NewEffect
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Rerouted
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import Undecodable
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.runtime import Runtime

_BACKFILL_KEYS = f"{LAUNCH_KEYS}backfill "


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
