"""Find the matches of subscribed tasks among the launches, and count the work of subscriptions.

A stored match may lack `call_id`, for example if its subscription had no route yet. So lists recognize matches by their
task's name, and a search for an id also computes the ids of launches.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS, is_id, join_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.effect import LAUNCH, PROJECTION, TASK
from outbox_core.engine.model.matches import call_id_of, may_be_call_id
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.workers import WORKERS
from outbox_core.errors import AccessDeniedError
from outbox_core.events.subscriptions import DIRECT, TASK_ORIGIN
from outbox_core.tasks.scan import CountsBySubscription

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.store.store import Store

MAX_COUNTED = 25_000
"""The most effects that one count of a subscription's work reads."""

_ALL = 0
"""MongoDB's value for no limit."""

_SEARCHED = {(*UNFINISHED, State.FAILED): _ALL, (State.DONE,): 100_000}
_POLLED = {(State.FAILED,): 1_000}
"""For how many of the latest launches in these states an operator's search, and a result's poll, compute the id."""

_OF_EVENTS = {"$in": [LAUNCH, PROJECTION]}
_WAITING = [State.PENDING.value, State.BLOCKED.value, State.PAUSED.value]


class MongoMatches:
    """Reads across tenants. Every call may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)
        self._effects = self._database[EFFECTS]

    def task_names(self) -> frozenset[str]:
        """Return the names whose launches are matches. There are none until the indexes of launches are built."""
        declared = {"tenant_id": ALL_TENANTS, "origin": TASK_ORIGIN, "mode": DIRECT}
        routed = {"bot_id": {"$gt": ""}, "route": {"$gte": {}}, "mode": DIRECT}  # This reads one key for each name.
        subscriptions = self._database["trigger_subscriptions"]
        with translated():
            targets = subscriptions.distinct("bot_id", declared) + subscriptions.distinct("bot_id", routed)
        subscribed = frozenset(filter(is_id, targets))
        # The subscription of another task may have been removed, or have no route yet.
        others = sorted(self._reported_tasks() - subscribed)
        query = {
            "state": {"$in": [*_WAITING, State.FAILED.value]},
            "kind": _OF_EVENTS,
            "bot_id": {"$in": others or [""]},
        }
        stages: list[dict[str, Any]] = [{"$match": query}, {"$limit": MAX_COUNTED}, {"$group": {"_id": "$bot_id"}}]
        with UnlessIndexIsPending(), translated():
            groups = self._effects.aggregate(stages, hint="bots_by_name")
            return subscribed | {group["_id"] for group in groups if group["_id"]}
        return frozenset()

    def _reported_tasks(self) -> set[str]:
        with suppress(AccessDeniedError), translated():
            return set(filter(is_id, self._database[WORKERS].distinct("tasks", {"_id": {"$gt": ""}})))
        return set()

    def with_ids(
        self, task_ids: Collection[str], tenant_id: str | None, *, is_poll: bool = False
    ) -> list[StoredEffect]:
        """Return the matches whose calls have or will have these ids."""
        wanted = set(filter(may_be_call_id, task_ids))
        if not wanted:
            return []
        query: dict[str, Any] = {"call_id": {"$in": sorted(wanted), "$exists": True}}
        if tenant_id:
            query["tenant_id"] = tenant_id
        found: list[StoredEffect] = []
        with UnlessIndexIsPending(), translated():
            found += map(StoredEffect, self._effects.find(query, hint="by_call_id"))
        if missing := wanted - {match.task_id for match in found}:
            found += self._with_computed_ids(missing, tenant_id, _POLLED if is_poll else _SEARCHED)
        return found

    def _with_computed_ids(
        self, task_ids: Collection[str], tenant_id: str | None, limits: Mapping[Any, int]
    ) -> list[StoredEffect]:
        """Read only index keys, until all the ids are found."""
        of_tenant = prefix_range(join_key(tenant_id, "")) if tenant_id else {}
        launch_ids: set[str] = set()
        for states, limit in limits.items():
            query = {"state": {"$in": [state.value for state in states]}, "kind": _OF_EVENTS, **of_tenant}
            with UnlessIndexIsPending(), translated():
                keys = self._effects.find(query, ["_id"], hint="bots", sort=[("updated_at", -1)], limit=limit)
                launch_ids.update(key["_id"] for key in keys if call_id_of(str(key["_id"])) in task_ids)
            if len(launch_ids) == len(task_ids):
                break
        if not launch_ids:
            return []
        names = self.task_names()
        with translated():
            documents = list(self._effects.find({"_id": {"$in": list(launch_ids)}}, hint=BY_ID))
        launches = [StoredEffect(document).with_subscribed(names) for document in documents]
        return [launch for launch in launches if launch.is_match]

    def count_by_subscription(
        self, name: str, tenant_ids: Sequence[str] | None, *, failed: bool
    ) -> CountsBySubscription | None:
        """See `MongoSearch.count_by_subscription`."""
        states = [State.FAILED.value] if failed else _WAITING
        query: dict[str, Any] = {"bot_id": name}
        if tenant_ids is not None:
            query["tenant_id"] = {"$in": list(tenant_ids)}
        with UnlessIndexIsPending(), translated():
            calls = self._count({**query, "kind": TASK}, states, "tasks_by_name", "$origin.sub_id")
            launches = self._count({**query, "kind": _OF_EVENTS}, states, "bots_by_name", "$sub_id")
            return CountsBySubscription(calls + launches, exact=max(calls.total(), launches.total()) < MAX_COUNTED)
        return None

    def _count(
        self, query: Mapping[str, Any], states: Sequence[str], index: str, sub_id_path: str
    ) -> Counter[tuple[str, str]]:
        """Count one state at a time. For a list of some of its states, MongoDB reads the whole partial index."""
        group = {"_id": {"tenant_id": "$tenant_id", "sub_id": sub_id_path}, "count": {"$sum": 1}}
        counts: Counter[tuple[str, str]] = Counter()
        for state in states:
            limit = MAX_COUNTED - counts.total()
            if not limit:
                break
            stages: list[dict[str, Any]] = [{"$match": {**query, "state": state}}, {"$limit": limit}, {"$group": group}]
            for found in self._effects.aggregate(stages, hint=index):
                key = found["_id"]
                counts[stored_text(key, "tenant_id"), stored_text(key, "sub_id")] += found["count"]
        return counts
