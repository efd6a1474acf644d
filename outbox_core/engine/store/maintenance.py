"""Cross-tenant maintenance operations."""

from __future__ import annotations

import math
import time
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne
from pymongo.errors import OperationFailure, PyMongoError

from outbox_core.common.ids import is_id
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.chunks import CHUNK_CHECK
from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.revocations import UNTIL
from outbox_core.engine.model.states import LIVE, UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, estimated_now, is_stand_in, server_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, STATE_INDEX
from outbox_core.engine.store.chunks import CHUNKS, KEPT_UNTIL
from outbox_core.engine.store.due_queues import DueQueues, distinct_values
from outbox_core.engine.store.effects_codec import AUDIT, EFFECTS, revocation_times, revocations_filter
from outbox_core.engine.store.leases import MongoLeases
from outbox_core.engine.store.sweep_codec import UNDO_CHECKED, UNDO_MISSED, deadline_passed
from outbox_core.engine.store.transitions_codec import LAST_DATE, NOW
from outbox_core.engine.workflows.pages import is_page
from outbox_core.engine.workflows.store.chords_mongo import CHORDS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.common.limits import Limits

_CACHE_SIZE_KEPT_S = 60.0


class MongoMaintenance:
    """Every call may raise TransientError. Pages of tenants are in ascending order after `after`."""

    def __init__(self, database: Database[dict[str, Any]], limits: Limits) -> None:
        self._database = database
        self._limits = limits
        self._cache_bytes: int | None = None
        self._cache_read_at = -math.inf
        self.leases = MongoLeases(database)

    def now(self) -> datetime:
        """Return the server time."""
        return server_now(self._database)

    def estimated_now(self) -> datetime:
        """Return the server time, up to one round trip early. It usually needs no command."""
        return estimated_now(self._database)

    def cache_bytes(self) -> int | None:
        """Return the size of MongoDB's cache, or None if the server does not say. Raises no store error."""
        if is_stand_in(self._database):
            return None
        if time.monotonic() - self._cache_read_at < _CACHE_SIZE_KEPT_S:
            return self._cache_bytes
        try:
            status = self._database.command("serverStatus")
            self._cache_bytes = int(status["wiredTiger"]["cache"]["maximum bytes configured"])
        except (OperationFailure, KeyError):  # The user may lack the privilege, and mongos has no cache.
            self._cache_bytes = None
        except PyMongoError:  # The next call asks again.
            return self._cache_bytes
        self._cache_read_at = time.monotonic()
        return self._cache_bytes

    def tick_due(self, name: str, interval: timedelta) -> bool:
        """Take the tick of this name if it is due by the server's clock, and set the next one `interval` ahead."""
        ahead = int(interval.total_seconds() * 1000)
        # $$NOW is the start time of the command. Another beat process may have recorded a tick since then.
        reach = ahead + int(self._limits.op_timeout.total_seconds() * 1000)
        # An invalid time does not sort between two dates. It counts as elapsed, because all tenants depend on the tick.
        is_taken = {"$and": [{"$gt": ["$next_at", NOW]}, {"$lte": ["$next_at", {"$add": [NOW, reach]}]}]}
        update = [{"$set": {"next_at": {"$cond": [is_taken, "$next_at", {"$add": [NOW, ahead]}]}}}]
        with translated():
            result = self._tolerant("ticks").update_one({"_id": name}, update, upsert=True)
        return result.modified_count == 1 or result.upserted_id is not None

    def _now_if_any_due(self) -> datetime | None:
        """Return the server time, or None if no effect is due or malformed. Reads a few keys for each queue."""
        live = {"state": {"$in": [state.value for state in LIVE]}}
        times = ({"$lte": ["$not_before", NOW]}, {"$gt": ["$not_before", LAST_DATE]})
        query = {"$or": [{**live, "$expr": time} for time in times]}
        with translated():
            found = self._tolerant(EFFECTS).find_one(query, {"now": NOW}, hint="due")
        return found["now"] if found else None

    def tenants_to_unblock(self) -> Sequence[str]:
        """Return the tenants with an ordering key that has changed since it was last checked."""
        query = {"tenant_id": {"$gt": ""}, "key_changed": True}
        return list(filter(is_id, distinct_values(self._database, "tenant_id", query, "key_changed")))

    def due_queues(self, for_s: float = 0, *, with_default: bool = False) -> Mapping[str, Sequence[str]]:
        """Return the tenants with an effect that has been due for `for_s` seconds, for each named queue with any.

        `with_default` adds the default queue, as "". It also lists the tenants with a malformed due time in any queue,
        because a claim that finds nothing dead-letters those effects.
        """
        now = self._now_if_any_due()
        if now is None:
            return {}
        due = DueQueues(self._tolerant(EFFECTS), now - timedelta(seconds=for_s))
        default = due.default() if with_default else []
        queues = {"": default, **due.named()}
        return {queue: tenants for queue, tenants in queues.items() if tenants}

    def unfinished_tenants(self) -> Sequence[str]:
        """Return tenants with a pending, claimed or paused effect."""
        return sorted(filter(is_id, self._with_effects(UNFINISHED, {"$gt": ""})))

    def _with_effects(self, states: Iterable[State], tenant_ids: Mapping[str, str]) -> set[str]:
        return {
            tenant
            for state in states
            for tenant in distinct_values(
                self._database, "tenant_id", {"tenant_id": tenant_ids, "state": state.value}, STATE_INDEX[state]
            )
        }

    def remember_revoked(self, keys: Sequence[str], ahead: timedelta | None = None) -> None:
        """Store revocations for at least RUN_TTL; see `NewTask.revocation_keys`.

        With `ahead`, they are early revocations, which also apply to the calls that are made within that time.
        """
        early = {"$set": {UNTIL: self.estimated_now() + ahead}} if ahead else {}
        writes = [UpdateOne({"_id": key}, {"$currentDate": {"at": True}, **early}, upsert=True) for key in keys]
        with translated():
            self._database["revocations"].bulk_write(writes)

    def check_chunks(self, limit: int) -> int:
        """Check up to `limit` due chunks, and remove those that nothing lists. Returns how many were checked."""
        chunks = self._tolerant(CHUNKS)
        now = self.estimated_now()
        due = {"check_at": {"$lte": now}}  # A sender's write postpones the check, even after this read.
        with translated():
            ids = [chunk["_id"] for chunk in chunks.find(due, ["_id"], limit=limit, batch_size=limit + 1)]
            if not ids:
                return 0
            listing = {CHUNKS: {"$in": ids, "$exists": True}}
            used = [one for name in (EFFECTS, CHORDS) for one in self._tolerant(name).distinct(CHUNKS, listing)]
            expiring = self._expiring_pages(ids, now + CHUNK_CHECK)
            used = [one for one in used if expiring.get(one, now + CHUNK_CHECK) > now]
            unused = {"_id": {"$in": ids, "$nin": used}, KEPT_UNTIL: {"$not": {"$gt": now}}}
            chunks.delete_many({**unused, **due}, hint=BY_ID)
            if sooner := [
                UpdateOne({"_id": one}, {"$set": {"check_at": at}}) for one, at in expiring.items() if at > now
            ]:
                chunks.bulk_write(sooner)
            chunks.update_many({"_id": {"$in": ids}, **due}, {"$set": {"check_at": now + CHUNK_CHECK}}, hint=BY_ID)
        return len(ids)

    def _expiring_pages(self, chunk_ids: Sequence[object], until: datetime) -> dict[str, datetime]:
        """Return when these pages expire with their tasks, if that is before a time. MongoDB deletes only the task."""
        page_ids = {one for one in chunk_ids if isinstance(one, str) and is_page(one)}
        query = {CHUNKS: {"$in": list(page_ids), "$exists": True}, "done_at": {"$lt": until - DONE_TTL}}
        tasks = self._tolerant(EFFECTS).find(query, [CHUNKS, "done_at"]) if page_ids else ()
        return {one: task["done_at"] + DONE_TTL for task in tasks for one in page_ids.intersection(task[CHUNKS])}

    def forget_revoked(self, keys: Sequence[str]) -> None:
        """Withdraw stored revocations."""
        with translated():  # The roles of workers may not remove them. The TTL index does.
            self._database["revocations"].update_many(revocations_filter(keys), {"$set": {"at": EPOCH}})

    def has_audited(self, by: str, why: str, since: datetime) -> bool:
        """Return whether any tenant has an audit record with an operator's reason, from a time on."""
        query = {"tenant_id": {"$gt": ""}, "at": {"$gte": since}, "by": by, "why": why}
        with translated():
            return self._database[AUDIT].find_one(query, {"_id": 1}, hint="by_time") is not None

    def revoked(self, keys: Sequence[str]) -> Mapping[str, datetime]:
        """Return the keys that `remember_revoked` has stored."""
        with translated():
            return revocation_times(self._tolerant("revocations").find(revocations_filter(keys)))

    def revoked_within(self, age: timedelta, limit: int) -> Sequence[str]:
        """Return the keys of up to `limit` revocations that are younger than `age`, the latest first."""
        recent = {"at": {"$gt": self.estimated_now() - age}}
        with translated():
            found = self._tolerant("revocations").find(recent, sort=[("at", -1)], limit=limit, batch_size=limit + 1)
            return list(revocation_times(found))

    def past_deadline(self, now: datetime, limit: int, *, is_indexed: bool = True) -> Sequence[StoredEffect]:
        """Return the ids and tenants of up to `limit` tasks whose deadlines have passed.

        Unless the schema step `deadlines` `is_indexed`, this reads every unfinished effect.
        """
        query = deadline_passed(now)
        if is_indexed:
            return self._to_sweep(query, "deadlines", limit)
        found: list[StoredEffect] = []
        for state in UNFINISHED:
            found += self._to_sweep({**query, "state": state.value}, STATE_INDEX[state], limit)
        return found[:limit]

    def missed_undos(self, limit: int) -> Sequence[StoredEffect]:
        """Return the ids and tenants of up to `limit` tasks that have ended without the undo that they may need."""
        return [task for query in UNDO_MISSED for task in self._to_sweep(query, "missed_undos", limit)][:limit]

    def _to_sweep(self, query: Mapping[str, Any], index: str, limit: int) -> Sequence[StoredEffect]:
        of_tenants = {**query, "tenant_id": {"$gt": ""}}
        with translated():
            found = self._tolerant(EFFECTS).find(
                of_tenants, ["tenant_id"], hint=index, limit=limit, batch_size=limit + 1
            )
            return [StoredEffect(one) for one in found if is_id(one["tenant_id"])]

    def forget_deadlines(self, tenant_id: str, effect_ids: Sequence[str], now: datetime) -> None:
        """Remove the deadlines of these tasks that had passed at `now`, so that `past_deadline` omits them."""
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": tenant_id, **deadline_passed(now)}
        with translated():
            self._database[EFFECTS].update_many(query, {"$unset": {DEADLINE_AT: ""}}, hint=BY_ID)

    def mark_undo_checked(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> None:
        """Make `missed_undos` omit these tasks, unless they have changed since they were read."""
        for task in tasks:
            unchanged = {"_id": {"$in": [task.effect_id]}, "tenant_id": tenant_id, "updated_at": task.updated_at}
            with translated():
                self._database[EFFECTS].update_one(unchanged, {"$set": {UNDO_CHECKED: True}}, hint=BY_ID)

    def _tolerant(self, collection: str) -> Collection[dict[str, Any]]:
        return self._database[collection].with_options(codec_options=TOLERANT)

    def tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants that have a log, a cursor or effects."""
        tenants: set[str] = set()
        with translated():
            for collection in ("event_sequences", "trigger_cursors"):
                found = self._tolerant(collection).find({"_id": {"$gt": after}}, {"_id": 1}).sort("_id", 1).limit(limit)
                tenants |= {document["_id"] for document in found.batch_size(limit + 1)}
        with_events = sorted(filter(is_id, tenants))
        in_page = {"$gt": after}
        if len(with_events) >= limit:
            in_page["$lte"] = with_events[limit - 1]
        tenants |= self._with_effects(State, in_page)
        return sorted(filter(is_id, tenants))[:limit]
