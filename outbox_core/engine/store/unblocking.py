"""Pass free ordering keys on to the next effects, and announce those effects."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.model.hints import hint_effect, hint_queue
from outbox_core.engine.model.states import MATERIALIZE
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection
    from datetime import datetime

    from outbox_core.engine.keys.staged import StagedKey
    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.model.hints import Hints
    from outbox_core.engine.store.effects import MongoEffectStore

_log = logging.getLogger("outbox.ordering")


def hint_effects(writer: MongoEffectStore, hints: Hints, effects: Collection[NewEffect], now: datetime) -> None:
    """Announce new effects, and unblock those with an ordering key."""
    due: dict[tuple[str, str, float], None] = {}
    for effect in effects:
        if effect.not_before or effect.birth is MATERIALIZE:
            queue = effect.placement.queue if effect.placement else ""
            delay = (effect.not_before or now) - now
            due[effect.tenant_id, queue, max(0.0, delay.total_seconds())] = None
    for tenant_id, queue, delay_s in due:
        hint_queue(hints, tenant_id, queue, delay_s)
    ordered = [effect.effect_id for effect in effects if effect.placement and effect.placement.key]
    if ordered:
        unblock(writer, hints, ordered)


def unblock(
    writer: MongoEffectStore,
    hints: Hints,
    effect_ids: Collection[str] = (),
    on_staged: Callable[[StagedKey], object] | None = None,
) -> frozenset[str]:
    """Give free ordering keys to the effects that are next in line, announce these effects, and return their queues.

    Any staged work that is found goes to `on_staged`, or is announced if there is none. A store error is only logged,
    because a periodic check repeats the work.
    """
    try:
        unblocked = writer.unblock(effect_ids, partial(hint_effect, hints, sent=set()))
    except OutboxError as error:
        _log.info("could not release the next calls of ordering keys; a periodic check will retry: %s", error)
        return frozenset()
    for tenant_id in unblocked.more:
        hints.unblock(tenant_id)
    for key in unblocked.staged:
        (on_staged or hints.staged)(key)
    return unblocked.queues
