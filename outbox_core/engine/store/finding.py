"""The commands with which a worker's dispatcher finds and moves work across all tenants."""

from __future__ import annotations

from itertools import chain, islice
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import split_key
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import LONGEST_PASS_OVER, PASSED_OVER, THIS_WORKER, TransitionValues
from outbox_core.engine.model.states import PAUSE_DUE, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.abandoned import abort_abandoned
from outbox_core.engine.mongo.client import TOLERANT, estimated_now
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.locks import locked_ids
from outbox_core.engine.pauses.store.pauses_mongo import unrunnable_filter
from outbox_core.engine.store.announcing import Announcing
from outbox_core.engine.store.due_queues import distinct_values
from outbox_core.engine.store.polling import Polling, in_queues
from outbox_core.engine.store.queues_codec import one_queue
from outbox_core.engine.store.transitions_codec import DUE, LAST_DATE, edge_update

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime, timedelta

    from pymongo.database import Database

    from outbox_core.engine.pauses.scopes import Unrunnable


_PENDING = State.PENDING.value


class WorkFinder:
    """A dispatcher's access to the effects of all tenants. Every call may raise TransientError.

    The commands do not become slower as finished effects accumulate.
    """

    def __init__(self, database: Database[dict[str, Any]], timeout: timedelta) -> None:
        self._database = database.with_options(codec_options=TOLERANT)
        self._effects = self._database["trigger_effects"]
        self.polling = Polling(self._database)
        self.announcing = Announcing(self._database, timeout)

    def now(self) -> datetime:
        """Estimate the server time, usually without a command. The estimate is never ahead."""
        return estimated_now(self._database)

    def abort_abandoned(self) -> int:
        """Abort the idle transactions of the workers whose reports are overdue, and return their number."""
        return abort_abandoned(self._database)

    def queues(self) -> Sequence[str]:
        """Return the stored queues that have pending effects, apart from the default one."""
        return distinct_values(self._database, "queue", {"queue": {"$gt": ""}, "state": _PENDING}, "queued")

    def set_aside(self, calls: Unrunnable, limit: int) -> int:
        """Move up to `limit` calls that the worker cannot run out of the way of its claims. Return the count.

        If a pause applies, the due calls are paused, including the parked ones. If the worker lacks the task, its
        pending calls, due or not, are moved to a separate stored queue for that task. If it lacks only their
        version, the due calls are moved to the queue of that version.
        """
        queue = StoredQueue.parse(calls.queue)
        query = {
            "tenant_id": {"$gt": ""},
            **unrunnable_filter(calls),
            "queue": one_queue(calls.queue, "", with_parked=bool(queue.key)),
            "state": _PENDING,
            **(DUE if calls.pause or calls.version else {}),
        }
        separate = {"$literal": str(queue.of_version(calls.bot_id, str(calls.version or "")))}
        moving = [{"$set": {"queue": separate, **({LINE: "$$REMOVE"} if calls.version else {"was_unknown": True})}}]
        update = edge_update(PAUSE_DUE, TransitionValues()) if calls.pause else moving
        return self._update_some(query, update, "tasks_by_name", limit)

    def return_known(self, queue: str, limit: int) -> int:
        """Undo `set_aside` for the first `limit` calls in a task's separate queue. Return the count.

        Only the calls that were moved there because a worker lacked the task go back to the shared queue.
        """
        query = {"tenant_id": {"$gt": ""}, "queue": queue, "state": _PENDING}
        fields = {
            "queue": {"$cond": ["$was_unknown", {"$literal": str(StoredQueue.parse(queue).shared) or None}, "$queue"]},
            "was_unknown": "$$REMOVE",
        }
        return self._update_some(query, [{"$set": fields}], "queued", limit)

    def resume_passed_over(self, queues: Collection[str], names: Collection[str], limit: int) -> int:
        """Make the calls of these tasks and bots due again, if a worker has postponed them. Return the count.

        For example, worker A runs an old release, claims `send_invoice`, has no code for it and postpones it. Worker B
        starts with the new release and calls this method, so that the call does not wait for the rest of its delay.
        """
        now = estimated_now(self._database)
        query = {
            "state": _PENDING,
            "queue": in_queues(queues),
            "not_before": {"$gt": now, "$lte": now + LONGEST_PASS_OVER},
            "tenant_id": {"$gt": ""},
            "bot_id": {"$in": list(names)},
            "error_class": PASSED_OVER,
            "last_error": prefix_range(f"{THIS_WORKER} ")["_id"],
            "waits_for": None,  # A suspension keeps the error of an earlier claim.
        }
        fields = {"not_before": "$due_at", **dict.fromkeys(("error_class", "last_error"), "$$REMOVE")}
        return self._update_some(query, [{"$set": fields}], "due", limit)

    def _update_some(self, query: dict[str, Any], update: Sequence[Mapping[str, Any]], index: str, limit: int) -> int:
        """Update up to `limit` matching effects, except any that a transaction has locked. Return how many changed."""
        with translated():
            found = list(self._effects.find(query, ["unique_key"], hint=index, limit=limit, batch_size=limit))
            locked = list(locked_ids(self._effects, query["tenant_id"], found))
            ids = [one["_id"] for one in found if one["_id"] not in locked]
            if not ids:
                return 0
            return self._effects.update_many({**query, "_id": {"$in": ids}}, update, hint=BY_ID).modified_count

    def terminated_claims(self, effect_ids: Sequence[str]) -> Mapping[str, str]:
        """Return the id of the claim whose run must end, or "" if none, for each of these tasks that is revoked."""
        tenant_ids = list({split_key(effect_id)[0] for effect_id in effect_ids})
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": {"$in": tenant_ids}, "revoked": True}
        with translated():
            found = self._effects.find(query, ["terminated_claim"], hint=BY_ID)
            return {one["_id"]: one.get("terminated_claim") or "" for one in found}

    def scheduled(self, queues: Sequence[str], limit: int) -> Sequence[StoredEffect]:
        """Return up to `limit` tasks in these queues that are not due yet, the pending ones before the blocked ones."""
        later = {"$gt": estimated_now(self._database), "$lte": LAST_DATE}
        stored = [queue or None for queue in queues]
        query = {"queue": {"$in": stored}, "tenant_id": {"$gt": ""}, "not_before": later, "kind": TASK}
        fields = ["event_id", "bot_id", "queue", "message", "not_before"]
        cursors = [
            self._effects.find({**query, "state": state}, fields, hint=index, limit=limit, batch_size=limit + 1)
            for state, index in ((_PENDING, "queued"), (State.BLOCKED.value, "blocked"))
        ]
        with translated():
            return list(map(StoredEffect, islice(chain(*cursors), limit)))
