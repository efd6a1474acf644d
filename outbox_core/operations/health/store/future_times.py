"""Find and correct the stored times that lie in MongoDB's future."""

from __future__ import annotations

from datetime import timedelta
from itertools import product
from typing import TYPE_CHECKING, Any, assert_never

from outbox_core.common.ids import ALL_TENANTS, TASKS, join_key
from outbox_core.common.payload import stored_time
from outbox_core.engine.limits.limiters import RESERVED_FOR
from outbox_core.engine.limits.store.limiters_codec import IDLE_AT, LIMITERS
from outbox_core.engine.model.effect import LAUNCH, PROJECTION, TASK
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE, Timed
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.pauses.store.pauses_mongo import CURSORS
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.polling import SCHEDULES
from outbox_core.engine.store.transitions_codec import LAST_DATE, NOW
from outbox_core.engine.store.workers import WORKERS
from outbox_core.events.subscriptions import CatchUp

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.store.store import Store

    Document = Mapping[str, Any]

_SUBSCRIPTIONS = "trigger_subscriptions"
_SAMPLE = 100
_MS = timedelta(milliseconds=1)
_WAITING = [State.PENDING.value, State.BLOCKED.value, State.PAUSED.value]
_KINDS_BY_INDEX = {"tasks": TASK, "bots": {"$in": [LAUNCH, PROJECTION]}}
"""The indexes that sort the effects of each state by `updated_at`."""


class MongoFutureTimes:
    """Finds and corrects the times that were stored before the clock went back. Calls may raise TransientError.

    `now` is a server time that the caller has just read. Every write can be repeated.
    """

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)

    def latest(self, kind: Timed, now: datetime) -> datetime | None:
        """Return when a record of this kind was last written, or None unless that is in the future.

        The read is bounded.
        """
        future = _future(now)
        match kind:
            case Timed.LIMITS:
                return self._latest(LIMITERS, "granted_at", {"granted_at": future})
            case Timed.SUBSCRIPTIONS:
                return self._latest(_SUBSCRIPTIONS, "created_at", {"tenant_id": ALL_TENANTS, "created_at": future})
            case Timed.LEASES:
                return self._latest_change([State.CLAIMED.value], now)
            case Timed.CALLS:
                return self._latest_change(_WAITING, now)
            case Timed.WORKERS:
                return self._latest(WORKERS, "seen_at", {"seen_at": future})
            case Timed.CONSUMERS:
                sample = self._find(CURSORS, {}, ["updated_at"], sort=BY_ID)
                times = (stored_time(cursor, "updated_at") for cursor in sample)
                return max((at for at in times if at and at > now + CLOCK_TOLERANCE), default=None)
            case _:
                assert_never(kind)

    def latest_hold(self, now: datetime) -> datetime | None:
        """Like `latest`, for the holds with which tasks or operators have suspended limits, and which are in force."""
        return self._latest(LIMITERS, "held_at", {"held_until": {"$gt": now}, "held_at": _future(now)})

    def _latest_change(self, states: Sequence[str], now: datetime) -> datetime | None:
        times = []
        for state, (index, kind) in product(states, _KINDS_BY_INDEX.items()):
            query = {"state": state, "kind": kind, "updated_at": _future(now)}
            with UnlessIndexIsPending():
                times.append(self._latest(EFFECTS, "updated_at", query, hint=index))
        return max(filter(None, times), default=None)

    def _latest(self, collection: str, field: str, query: Document, hint: str | None = None) -> datetime | None:
        with translated():
            found = self._database[collection].find_one(query, [field], sort=[(field, -1)], hint=hint)
        return stored_time(found or {}, field)

    def correct(self, kind: Timed, now: datetime, changed_since: datetime | None = None) -> int:
        """Move the future times of this kind of record to the present, and return how many have changed.

        It never ends a lease, a hold or a delay early, and never lets a rate be exceeded. A call that has changed since
        the clock went back, for example by getting its ordering key, is found only with `changed_since`, which reads
        many more calls.
        """
        future = _future(now)
        match kind:
            case Timed.LIMITS:
                return self._correct_limits(now)
            case Timed.SUBSCRIPTIONS:
                # The events since the step precede the new start too. Workers read it again if `rev` changes.
                rev = {"$cond": ["$rev", {"$add": ["$rev", 1]}, "$$REMOVE"]}
                fields = {"created_at": NOW, "added_at": "$$REMOVE", "catch_up": CatchUp.ALL.value, "rev": rev}
                return self._set(_SUBSCRIPTIONS, {"tenant_id": ALL_TENANTS, "created_at": future}, fields)
            case Timed.LEASES:
                return self._correct_leases(now)
            case Timed.CALLS:
                return self._correct_calls(now, changed_since)
            case Timed.WORKERS:
                return self._set(WORKERS, {"seen_at": future}, {"seen_at": NOW})
            case Timed.CONSUMERS:
                return self._set(CURSORS, {"updated_at": future}, {"next_poll_at": NOW, "updated_at": NOW})
            case _:
                assert_never(kind)

    def _correct_limits(self, now: datetime) -> int:
        """Let the rates cover their starts from now on, and end the holds that were over before the clock went back.

        A hold that was still in force keeps its end, because that may be a time which the task has given. Tickets are
        removed, because the calls that still wait write them again.
        """
        future = _future(now)
        was_over = {"$and": [{"$gt": ["$held_at", now + CLOCK_TOLERANCE]}, {"$lte": ["$held_until", "$granted_at"]}]}
        until = {"$min": ["$$this.until", {"$add": [NOW, RESERVED_FOR // _MS]}]}
        permit = {"effect_id": "$$this.effect_id", "claim_id": "$$this.claim_id", "until": until}
        permits = {"$cond": [{"$isArray": "$permits"}, "$permits", []]}
        fields = {
            "granted_at": NOW,
            "held_until": {"$cond": [was_over, "$$REMOVE", "$held_until"]},
            "permits": {"$map": {"input": permits, "in": permit}},
            "tickets": "$$REMOVE",
            IDLE_AT: {"$cond": [f"${IDLE_AT}", NOW, "$$REMOVE"]},
        }
        return self._set(LIMITERS, {"granted_at": future}, fields)

    def wake_lines(self, now: datetime) -> int:
        """Make all lines of parked calls due, and return how many have changed.

        A line's time cannot be told from a long wait for its key, so call this only if the clock has gone back.
        """
        is_ahead = [{"wake_at": {"$gt": now}}, {"parked_at": _future(now)}]
        fields = {
            "wake_at": {"$min": ["$wake_at", now]},
            "parked_at": {"$min": ["$parked_at", NOW]},
            "version": {"$sum": ["$version", 1]},
        }
        return self._set(LIMITERS, {"of_queue": {"$gt": ""}, "$or": is_ahead}, fields)

    def _correct_leases(self, now: datetime) -> int:
        """Let each lease last as long from now as it did from its last write. A release restores `due_at`."""
        query = {
            "state": State.CLAIMED.value,
            "not_before": _future(now),
            "updated_at": {"$type": "date"},
            "$or": [{"updated_at": _future(now)}, {"due_at": _future(now)}],
        }
        written_at = {"$max": ["$updated_at", NOW]}
        fields = {
            "not_before": {"$add": [NOW, {"$subtract": ["$not_before", written_at]}]},
            "due_at": {"$min": ["$due_at", NOW]},
            "updated_at": NOW,
        }
        return self._set(EFFECTS, query, fields, hint="due")

    def _correct_calls(self, now: datetime, changed_since: datetime | None) -> int:
        """Make the calls that were due when they were written due again. All move by one amount, to keep their order.

        The others keep their times, because a countdown cannot be told from an `eta`.
        """
        query = {
            "state": {"$in": _WAITING},
            "updated_at": {"$gt": changed_since} if changed_since else _future(now),
            "not_before": _future(now),
            "$expr": {"$lte": ["$not_before", {"$max": ["$created_at", "$updated_at"]}]},
        }
        changed = 0
        for index, kind in _KINDS_BY_INDEX.items():
            with UnlessIndexIsPending():
                changed += self._make_due({**query, "kind": kind}, index, now)
        return changed

    def _make_due(self, query: Document, index: str, now: datetime) -> int:
        latest = self._latest(EFFECTS, "not_before", query, hint=index)
        if latest is None:
            return 0
        moved = {"$subtract": ["$not_before", (latest - now) // _MS]}
        fields = {
            "not_before": {"$max": [moved, EPOCH]},  # One damaged time must not move the others out of range.
            "updated_at": {"$min": ["$updated_at", NOW]},
        }
        return self._set(EFFECTS, {**query, "not_before": {**_future(now), "$lte": latest}}, fields, hint=index)

    def _set(self, collection: str, query: Document, fields: Document, hint: str | None = None) -> int:
        with translated():
            return self._database[collection].update_many(query, [{"$set": fields}], hint=hint).modified_count

    def sample_schedules(self) -> Sequence[Document]:
        """Return some schedules of each kind. They include the last ones by id, which a correction reaches last."""
        first = self._find(SCHEDULES, {}, sort=BY_ID)
        if len(first) < _SAMPLE:
            return first
        set_at_run_time = self._find(SCHEDULES, {"_id": {"$gt": join_key(TASKS, "")}}, sort=BY_ID)
        last = self._find(SCHEDULES, {}, sort=[("_id", -1)])
        return [*first, *set_at_run_time, *last]

    def _find(
        self, collection: str, query: Document, fields: Sequence[str] | None = None, *, sort: list[tuple[str, int]]
    ) -> list[dict[str, Any]]:
        with translated():
            return list(self._database[collection].find(query, fields, sort=sort, limit=_SAMPLE))


def _future(now: datetime) -> dict[str, datetime]:
    return {"$gt": now + CLOCK_TOLERANCE, "$lte": LAST_DATE}
