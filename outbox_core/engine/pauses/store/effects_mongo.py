"""Move effects into and out of the paused state in MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import OWN_TASKS, is_id
from outbox_core.engine.model import states
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.documents import ids_of
from outbox_core.engine.mongo.indexes import OLDEST_DUE
from outbox_core.engine.pauses.scopes import PauseKind, Scope, Unrunnable
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.queues_codec import in_queue
from outbox_core.engine.store.transitions_codec import DUE
from outbox_core.engine.workflows.versions import VERSION

if TYPE_CHECKING:
    from collections.abc import Collection


class Pausing(EffectCollections):
    """The methods for pauses."""

    def pause_due(self, sub_ids: Collection[str], limit: int) -> int:
        """Pause these subscriptions' effects among the first `limit` that are due. Return the count.

        Claiming a paused subscription's effects batch by batch would delay the effects behind them. Claimed effects are
        not changed, because their workers handle them.
        """
        query = {"tenant_id": self._tenant, "state": State.PENDING.value, **DUE}
        fields = ["sub_id", "unique_key"]
        due = self._find(EFFECTS, query, fields, hint="live", sort=OLDEST_DUE, limit=limit, batch_size=limit + 1)
        held = [one for one in due if isinstance(one.get("sub_id"), str) and one["sub_id"] in sub_ids]
        locked = self._locked(held)
        ids = [one["_id"] for one in held if one["_id"] not in locked]
        return self._move(states.PAUSE_DUE, ids, TransitionValues())

    def resume(self, sub_id: str, limit: int, but: Collection[Scope] = (), default_queue: str = "") -> int:
        """Make up to `limit` paused effects of a subscription pending, oldest due first. Return the count.

        An effect remains paused if one of the pauses in `but` applies to it; `default_queue` is needed to decide that.
        The others keep their due order. 0 means that none remain, even with concurrent callers.
        """
        query: dict[str, Any] = {"tenant_id": self._tenant, "sub_id": sub_id, "state": State.PAUSED.value}
        if but:
            query["$nor"] = [_selected_by(scope, default_queue) for scope in but]
        while True:
            paused = self._find(
                EFFECTS, query, ["_id"], hint="paused", sort=OLDEST_DUE, limit=limit, batch_size=limit + 1
            )
            resumed = self._move(states.RESUME, ids_of(paused), TransitionValues())
            # If another process resumed this batch, more paused effects may remain.
            if resumed or not paused:
                return resumed


def unrunnable_filter(calls: Unrunnable) -> dict[str, Any]:
    """Return the filter that matches `calls`. It excludes revoked calls, because any worker can end them."""
    query: dict[str, Any] = {"kind": TASK, "queue": calls.queue or None, "bot_id": calls.bot_id}
    query["revoked"] = {"$ne": True}
    if calls.pause and is_id(calls.pause.tenant_id):
        query["tenant_id"] = calls.pause.tenant_id
    if calls.pause and calls.pause.kind is PauseKind.SUBSCRIPTION:
        query |= _selected_by(calls.pause, "")
    if calls.version == 1:
        query["$or"] = [{VERSION: 1}, {VERSION: None, "steps": {"$exists": True}}]
    elif calls.version:
        query[VERSION] = calls.version
    return query


def _selected_by(scope: Scope, default_queue: str) -> dict[str, Any]:
    """Return the filter for the tasks that a pause applies to. It must agree with `Scope.holds_task`."""
    if scope.kind is PauseKind.SUBSCRIPTION:
        return {"origin.sub_id": scope.name, "origin.shared": {"$ne": True}}
    if scope.kind is PauseKind.BOT:
        return {"bot_id": scope.name}
    own = {"bot_id": {"$regex": OWN_TASKS.pattern}}
    if scope.kind is PauseKind.PATTERN:
        return {"bot_id": {"$regex": scope.regex}, "$nor": [own]}
    queues = (scope.name, "") if scope.name == default_queue else (scope.name,)
    return {"$or": [clause for queue in queues for clause in in_queue(queue)], "$nor": [own]}
