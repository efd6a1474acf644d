"""Count the unfinished and failed tasks by name, queue and state."""

from __future__ import annotations

from collections import Counter
from itertools import product
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text
from outbox_core.common.system import SystemClock
from outbox_core.engine.model.effect import LAUNCH, PROJECTION, TASK
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.telemetry.task_runs import TaskCount, TaskCounts
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY
from outbox_core.operations.tasks.store.search import Claimed, read_claimed
from outbox_core.tasks.states import TaskState, task_state
from outbox_core.tasks.store.matches import MongoMatches

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.store.store import Store

_INDEXED_STATES = (State.PENDING, State.FAILED, State.BLOCKED, State.PAUSED)
"""The states in the index `tasks_by_name`. It omits running tasks, which halves the writes to it."""

_INDEXES = {"tasks_by_name": TASK, "bots_by_name": {"$in": [LAUNCH, PROJECTION]}}
_SIGNALS = [DELIVER, SIGNAL_ENTITY]
"""A signal that waits in a line or for room is not counted, because it waits for its task and not for a worker."""

_Part = tuple[State, str]

PAGES_PER_BUDGET = 160
MIN_PAGES = 20
SECONDS_PER_KEY = 4e-6
"""After MIN_PAGES, a state's pages stop when they have taken this long for each key of the budget."""

_ONE_BATCH = 100_000
_clock = SystemClock()


class TaskCounter:
    """One count. It reads only index keys, except for running tasks.

    With `all_work`, it also counts bots and projections, and keeps the tenants apart.
    """

    def __init__(self, store: Store, tenant_id: str | None, now: datetime, budget: int, *, all_work: bool) -> None:
        self._all_work = all_work
        self._kinds = (TASK, LAUNCH, PROJECTION) if all_work else (TASK,)
        self._effects = store.database.get_collection(EFFECTS, codec_options=TOLERANT)
        self._matches = store.part(MongoMatches)
        self._tenant_id = tenant_id
        self._now = now
        self._budget = budget
        self._page_keys = budget // PAGES_PER_BUDGET

    def count(self) -> TaskCounts:
        """Count with bounded effort.

        Each state is read in pages. The next page skips the rest of the last name, so a backlog hides no other name.
        The skipped names are counted again at the end, with equal shares of the budget.
        """
        claimed = read_claimed(self._effects.database, self._now)
        subscribed = frozenset() if self._all_work else self._matches.task_names()
        counts = self._count_claimed(claimed, subscribed)
        complete = claimed.started is not None
        skipped: list[tuple[_Part, list[TaskCount]]] = []
        for part in product(_INDEXED_STATES, _INDEXES if self._all_work or subscribed else ["tasks_by_name"]):
            _state, index = part
            among = {"$in": sorted(subscribed)} if subscribed and index == "bots_by_name" else {}
            names: dict[str, Any] = {"$gte": "", **among}
            deadline = _clock.monotonic() + SECONDS_PER_KEY * self._budget
            pages = 0
            while pages < MIN_PAGES or _clock.monotonic() < deadline:
                pages += 1
                page = self._count(part, names, self._page_keys)
                if _total(page) < self._page_keys:
                    counts += page
                    break
                last = max(one.name for one in page)
                counts += [one for one in page if one.name != last]
                skipped.append((part, [one for one in page if one.name == last]))
                names = {"$gt": last, **among}
            else:
                complete = False
        counts += self._count_again(skipped)
        counts = [one for one in counts if one.name not in _SIGNALS or one.state != TaskState.SUSPENDED]
        return TaskCounts(self._now, counts, complete)

    def _count_claimed(self, claimed: Claimed, subscribed: frozenset[str]) -> list[TaskCount]:
        counted: Counter[tuple[str, str, str, str]] = Counter()
        for row in claimed.rows:
            is_counted = row.get("kind") in self._kinds or stored_text(row, "bot_id") in subscribed
            if is_counted and self._tenant_id in {None, stored_text(row, "tenant_id")}:
                effect = StoredEffect({**row, "state": State.CLAIMED})
                state = task_state(effect.with_started(claimed.started), self._now)
                tenant_id = stored_text(row, "tenant_id") if self._all_work else ""
                counted[stored_text(row, "bot_id"), stored_text(row, "queue"), state.value, tenant_id] += 1
        return [
            TaskCount(name, queue, state, tasks, tenant_id=one) for (name, queue, state, one), tasks in counted.items()
        ]

    def _count_again(self, skipped: list[tuple[_Part, list[TaskCount]]]) -> list[TaskCount]:
        """Count the names that filled less of their page first, because they may leave some of their share."""
        counts: list[TaskCount] = []
        keys = self._budget
        for position, (part, seen) in enumerate(sorted(skipped, key=lambda item: _total(item[1]))):
            share = keys // (len(skipped) - position)
            found = self._count(part, {"$eq": seen[0].name}, share) if share > _total(seen) else seen
            keys -= min(share, _total(found))
            exact = _total(found) < share
            counts += [one._replace(exact=exact) for one in found]
        return counts

    def _count(self, part: _Part, names: dict[str, Any], limit: int) -> list[TaskCount]:
        state, index = part
        query: dict[str, Any] = {"state": state.value, "kind": _INDEXES[index], "bot_id": names}
        if state is State.BLOCKED:
            query["bot_id"] = {**names, "$nin": _SIGNALS}
        if self._tenant_id is not None:
            query["tenant_id"] = self._tenant_id
        pipeline: list[dict[str, Any]] = [{"$match": query}, {"$sort": {"bot_id": 1}}, {"$limit": limit}]
        group: dict[str, Any] = {"name": "$bot_id", "queue": "$queue"}
        if self._all_work:
            group["tenant"] = "$tenant_id"
        if state is State.PENDING:
            group["state"] = self._pending_state()
        pipeline.append({"$group": {"_id": group, "tasks": {"$sum": 1}}})
        default = task_state(StoredEffect({"state": state.value}), self._now).value
        counts = []
        for found in self._effects.aggregate(pipeline, hint=index, batchSize=_ONE_BATCH):
            key = found["_id"]
            queue = str(key.get("queue") or "")
            counts.append(
                TaskCount(
                    str(key["name"]),
                    queue,
                    key.get("state", default),
                    found["tasks"],
                    tenant_id=stored_text(key, "tenant"),
                )
            )
        return counts

    def _pending_state(self) -> dict[str, Any]:
        """Return `task_state` of a pending task as an expression."""
        branches = [
            {"case": {"$gt": ["$waits_for", ""]}, "then": TaskState.SUSPENDED.value},
            {"case": {"$or": ["$attempts", "$retries"]}, "then": TaskState.RETRYING.value},
            {"case": {"$gt": ["$not_before", self._now]}, "then": TaskState.SCHEDULED.value},
        ]
        return {"$switch": {"branches": branches, "default": TaskState.WAITING.value}}


def _total(counts: list[TaskCount]) -> int:
    return sum(one.tasks for one in counts)
