"""The reads that find the tasks of a canvas which are not stored yet, and the revocations that wait for them."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from pymongo import UpdateOne

from outbox_core.common.payload import stored_text
from outbox_core.engine.model.call_messages import ENCODED
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.effect import STORE_CALLS, TASK
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS, LASTING, REVOCATIONS
from outbox_core.engine.workflows.places import NEAREST
from outbox_core.engine.workflows.store.chords_mongo import CHORDS

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.store.store import Store

_REVIEW_GAP = timedelta(days=30)
_OPEN = {"kind": TASK, "state": {"$in": [state.value for state in (*UNFINISHED, State.FAILED)]}}


class MongoUnreached:
    """The tasks that canvases will call later, in all tenants. Each method can be repeated after a TransientError."""

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)

    def holders(self) -> Sequence[StoredEffect]:
        """Return the unfinished and failed calls of STORE_CALLS, which hold the later members of wide groups."""
        waiting = [state.value for state in (*UNFINISHED, State.FAILED) if state is not State.CLAIMED]
        found: dict[str, StoredEffect] = {}
        with translated():
            for state, index in (({"$in": waiting}, "tasks_by_name"), (State.CLAIMED.value, "tasks")):
                query = {"kind": TASK, "state": state, "bot_id": STORE_CALLS}
                holders = self._database[EFFECTS].find(query, ["tenant_id", "message"], hint=index)
                found |= {holder["_id"]: StoredEffect(holder) for holder in holders}
        return list(found.values())

    def planned(self, task_ids: Collection[str], *, in_long_chains: bool = True) -> set[tuple[str, str]]:
        """Return the ids that may follow an unfinished or failed task or chord, each with its tenant.

        `in_long_chains` also searches the messages of long chains, which have no index. In doubt, an id is included.
        """
        wanted = set(task_ids)
        found: set[tuple[str, str]] = set()
        sources = ((EFFECTS, _OPEN, "message"), (CHORDS, {"succeeded": {"$ne": True}}, "body"))
        with translated():
            for name, is_open, _field in sources:
                listing = {**is_open, "related": {"$in": list(wanted), "$exists": True}}
                for one in self._database[name].find(listing, ["tenant_id", "related"], hint="related"):
                    listed = wanted.intersection(map(str, one["related"]))
                    found |= {(task_id, stored_text(one, "tenant_id")) for task_id in listed}
            missing = wanted.difference(task_id for task_id, _ in found)
            # A later step of a long chain lists only the nearest ids. The others are in its message.
            for name, is_open, field in sources if missing and in_long_chains else ():
                long = {**is_open, "related": {"$exists": True}, f"related.{NEAREST}": {"$exists": True}}
                for one in self._database[name].find(long, ["tenant_id", "related", field]):
                    text = str(one.get(field))
                    if len(one["related"]) > NEAREST:
                        is_opaque = is_large(text) or ENCODED in text
                        listed = {task_id for task_id in missing if is_opaque or task_id in text}
                        found |= {(task_id, stored_text(one, "tenant_id")) for task_id in listed}
        return found

    def keep_revoked(self, keys: Sequence[str]) -> None:
        """Store revocations that do not expire until a review ends them."""
        update = {"$set": {"at": self._next_review()}, "$currentDate": {"revoked_at": True}}
        writes = [UpdateOne({"_id": key + LASTING}, update, upsert=True) for key in keys]
        with translated():
            self._database[REVOCATIONS].bulk_write(writes)

    def due_revocations(self, limit: int) -> Sequence[str]:
        """Return the keys of up to `limit` of those revocations that are due for a review."""
        due = {"at": {"$lte": int(estimated_now(self._database).timestamp())}}
        with translated():
            found = self._database[REVOCATIONS].find(due, ["_id"], limit=limit)
            return [str(one["_id"]).removesuffix(LASTING) for one in found]

    def review_revocations(self, kept: Sequence[str], ended: Sequence[str]) -> None:
        """Postpone the next review of some due revocations, and let the others expire."""
        due = {"at": {"$lte": int(estimated_now(self._database).timestamp())}}  # Unless it was revoked again meanwhile.
        with translated():  # The roles of workers may not remove them. The TTL index does.
            for keys, at in ((kept, self._next_review()), (ended, EPOCH)):
                ids = [key + LASTING for key in keys]
                self._database[REVOCATIONS].update_many({"_id": {"$in": ids}, **due}, {"$set": {"at": at}})

    def _next_review(self) -> int:
        """Return a midnight, so that a day's revocations share one search of the long chains."""
        due = estimated_now(self._database) + _REVIEW_GAP
        return int(due.replace(hour=0, minute=0, second=0).timestamp())
