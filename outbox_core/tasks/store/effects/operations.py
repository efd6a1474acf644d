"""Operators' reads of effects and dead letters."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import TASKS, join_key
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.documents import raw, readable
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import COUNT_S, LIVE_STATES, STATE_INDEX
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.dead_pages import dead_groups, dead_page, group_of
from outbox_core.engine.store.transitions_codec import FIRST_DATE, LAST_DATE
from outbox_core.errors import EffectNotFoundError
from outbox_core.tasks.store.effects.changes import DEAD_EVENTS, NO_DEAD_EVENTS
from outbox_core.tasks.store.scan_codec import of_subscription

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.model.dead_letters import DeadFilter, LetterGroup, LetterPosition


class Operations(EffectCollections):
    """Inspects and counts effects."""

    def get(self, effect_id: str) -> Mapping[str, Any]:
        """Return the raw effect with its run record under `run`, or raise EffectNotFoundError."""
        query = {"_id": effect_id, "tenant_id": self._tenant}
        with translated():
            effect = raw(self._effects).find_one(query)
            run = raw(self._runs).find_one(query)
        if effect is None:
            raise EffectNotFoundError(f"tenant {self._tenant} has no effect {effect_id[:200]!r}")
        return {**self._as_stored(readable(effect)).document, "run": None if run is None else readable(run)}

    def next_due(self) -> datetime | None:
        """Return when the next live effect is due, or None."""
        times = []
        for state in LIVE_STATES:
            query = {"tenant_id": self._tenant, "state": state, "not_before": {"$gte": FIRST_DATE, "$lte": LAST_DATE}}
            with translated():
                found = self._effects.find_one(query, {"_id": 0, "not_before": 1}, sort=[("not_before", 1)])
            if found is not None:
                times.append(found["not_before"])
        return min(times, default=None)

    def counts(self, most_done: int | None = None) -> Mapping[str, int]:
        """Count effects by state in one snapshot, with done effects as `done:<outcome>`.

        Uses only the index. Effects in an unknown state are not counted, nor are done effects other than the
        latest `most_done`.
        """
        total = {"$count": "rows"}
        by_outcome = {"$group": {"_id": "$outcome", "rows": {"$sum": 1}}}
        latest: list[Mapping[str, Any]] = [{"$sort": {"done_at": -1}}, {"$limit": most_done}] if most_done else []
        stages: dict[State, list[Mapping[str, Any]]] = {state: [total] for state in STATE_INDEX}
        stages[State.DONE] = [*latest, by_outcome]
        counted: Counter[str] = Counter()
        # Without a snapshot, an effect that changes state between commands would be counted twice or missed.
        with translated(), pymongo.timeout(COUNT_S), self._database.client.start_session(snapshot=True) as session:
            for state, counting in stages.items():
                match = {"$match": {"tenant_id": self._tenant, "state": state.value}}
                for group in self._effects.aggregate([match, *counting], hint=STATE_INDEX[state], session=session):
                    name = f"{state}:{group['_id']}" if state is State.DONE else state.value
                    counted[name] += group["rows"]
        return dict(counted)

    def dead(
        self, filters: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return raw failed effects after `after`, sorted by `updated_at` (the time of dead-lettering) and key.

        Those without a valid `updated_at` are omitted. Keys use the store's order, so a damaged, non-string key does
        not break pagination. Only the effect and event kinds match. Reads only the documents it returns.
        """
        query = self._dead_filter(filters)
        if query is None:
            return []
        return dead_page(self._effects, query, "updated_at", filters=filters, after=after, limit=limit)

    def dead_counts(self, filters: DeadFilter) -> Mapping[LetterGroup, int]:
        """Count what `dead` would return, by kind, bot and error class, using only the index."""
        query = self._dead_filter(filters)
        if query is None:
            return {}
        group = {"event": {"$eq": ["$kind", DEAD_EVENT]}, "name": "$bot_id", "error_class": "$error_class"}
        counted: Counter[LetterGroup] = Counter()
        # The index covers the count of a subscription's launches, but not that of its tasks.
        parts = [query]
        if filters.sub_id:
            launches, tasks = query.pop("$or")  # From `of_subscription`.
            parts = [{**query, **launches}, {**query, "sub_id": TASKS, **tasks}]
        for part in parts:
            for group_key, count in dead_groups(self._effects, part, "updated_at", filters, group):
                kind = LetterKind.EVENT if group_key["event"] else LetterKind.EFFECT
                counted[group_of(kind, group_key)] += count
        return counted

    def limiter(self, bot_id: str) -> Limiter | None:
        """Return the most recently used limiter that applies to this tenant's effects of a bot."""
        limiters = MongoLimiters(self._database)
        for_all_tenants = limiters.read(bot_id)
        for_this_tenant = limiters.read(join_key(self._tenant, bot_id))
        limiting = [one for one in (for_all_tenants, for_this_tenant) if one.limits]
        return max(limiting, key=lambda one: one.granted_at, default=None)

    def _dead_filter(self, filters: DeadFilter) -> dict[str, Any] | None:
        """Build the filter for dead letters, without its time range. Return None if no effect can match."""
        effects = filters.asks_for(LetterKind.EFFECT)
        events = filters.asks_for(LetterKind.EVENT)
        if not effects and not events:
            return None
        query: dict[str, Any] = {"tenant_id": self._tenant, "state": State.FAILED.value}
        if not events:
            query |= NO_DEAD_EVENTS
        if not effects:
            query |= DEAD_EVENTS
        if filters.sub_id:
            query |= of_subscription(filters.sub_id)
        terms = {"bot_id": filters.bot_id, "error_class": filters.error_class}
        return query | {name: value for name, value in terms.items() if value}
