"""Record in its event that a call was dropped because its subscription was disabled or removed.

The record commits with the call's outcome, so a backfill replaces exactly the calls that have ended in this way.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.matches import call_id_of, launch_id_of
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.errors import AccessDeniedError, UnstorableRowError
from outbox_core.events.store.log import MongoEventLog

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.job import Finished
    from outbox_core.engine.store.store import Stores

UNSUBSCRIBED = (DropReason.SUBSCRIPTION_DISABLED, DropReason.SUBSCRIPTION_NOT_FOUND)
"""The outcomes of the launches that a backfill replaces."""


class Drop(NamedTuple):
    """A launch that was dropped, or whose call was, and the sequence number of its event."""

    launch_id: str
    seq: int


def drop_of(finished: Finished) -> Drop | None:
    """Return the drop to record with an outcome. A copy that `outbox tasks again` has made has none."""
    effect = finished.job.effect
    outcome = finished.settlement.outcome
    if effect.call is None:
        return Drop(effect.effect_id, effect.seq) if outcome in UNSUBSCRIBED else None
    origin = effect.call.origin
    if not (origin and finished.job.is_unsubscribed and outcome == DropReason.REVOKED):
        return None
    launch_id = launch_id_of(effect.tenant_id, origin, effect.trace)
    return Drop(launch_id, origin.seq) if call_id_of(launch_id) == effect.task_id else None


def record_drops(stores: Stores, transaction: Transaction, finished: Sequence[Finished]) -> None:
    """Record the drops among these outcomes. Raises UnstorableRowError if the database role does not allow that."""
    groups = defaultdict(list)
    for one in finished:
        if drop := drop_of(one):
            groups[one.job.effect.tenant_id, LaunchName.parse(drop.launch_id)].append(drop.seq)
    try:
        for (tenant_id, name), seqs in groups.items():
            stores(tenant_id).part(MongoEventLog).mark_dropped(str(name), seqs, transaction)
    except AccessDeniedError as error:
        raise UnstorableRowError(
            "its subscription is disabled or removed, but the worker's role cannot record the drop in the event; "
            "run `outbox schema --roles`, and then retry it"
        ) from error
