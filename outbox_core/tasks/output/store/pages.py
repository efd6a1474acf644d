"""The pages of tasks' output on MongoDB."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo import UpdateOne

from outbox_core.common.ids import join_key, split_key
from outbox_core.common.payload import stored_count, stored_ids, stored_text, stored_time
from outbox_core.engine.keys.unique import receipt_key
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_values import StoredValue
from outbox_core.engine.model.streams import STREAM, stored_stream_of
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, estimated_now, is_stand_in
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.results_codec import RESULTS, tasks_filter
from outbox_core.engine.workflows.places import Place, stored_place
from outbox_core.engine.workflows.store.chords_mongo import CHORDS
from outbox_core.errors import UnstorableRowError
from outbox_core.tasks.output.model import End, Entry, Page, Plan, Position, Progress, progress_of
from outbox_core.tasks.output.streams import owner_of
from outbox_core.tasks.sql.merged import read_receipts
from outbox_core.tasks.store.ended import SCAN_S

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.engine.store.store import Store
    from outbox_core.errors import OutboxError

CHECK_GAP = timedelta(hours=1)
"""The time after which the sweep looks at a new page, and again at a stream whose call has not ended."""

_PAGES_PER_READ = 2_000
_BYTES_PER_READ = 8 * 1024 * 1024
_TASK_FIELDS = (
    "tenant_id", "event_id", "state", "outcome", "done_at", "replaced_by", "erased", "created_at", "first_created_at",
    f"trace.{STREAM}",
)  # fmt: skip
_STEPS = {"$objectToArray": {"$cond": [{"$eq": [{"$type": "$steps"}, "object"]}, "$steps", {}]}}
_CALLER_FIELDS = {
    **dict.fromkeys((*_TASK_FIELDS, "revoked", "set_aside"), 1),
    "steps": {"$arrayToObject": {"$filter": {"input": _STEPS, "cond": {"$not": ["$$this.v.value"]}}}},
}
_PLAN_FIELDS = ("tenant_id", "related", "place", "queue")
_CHORD_FIELDS = ("chord_id", "succeeded", "failed", "round", "ended_round")

OUTPUT = "task_output"


class MongoOutputReads:
    """Reads from a majority, none of which sees older data than the one before it. Each may raise TransientError.

    They are made in a causally consistent session.
    """

    def __init__(self, database: Database[dict[str, Any]], session: ClientSession) -> None:
        self._database = database
        self._session = session
        self.commands = 0

    def _find(self, name: str, query: Mapping[str, Any], fields: Iterable[str] | None, **options: Any) -> Any:
        self.commands += 1
        return self._database[name].find(query, fields, session=self._session, batch_size=1_000_000, **options)

    def tasks(self, task_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks of all tenants that have these ids and have not expired, without their data."""
        return self._tasks(task_ids, _TASK_FIELDS)

    def callers(self, task_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Like `tasks`, with the revocation and the steps without a value, whose called tasks may still run."""
        return self._tasks(task_ids, _CALLER_FIELDS)

    def _tasks(self, task_ids: Collection[str], fields: Iterable[str]) -> Sequence[StoredEffect]:
        query = {**tasks_filter(list(task_ids), None), **_unexpired(estimated_now(self._database))}
        return list(map(StoredEffect, self._find(EFFECTS, query, fields)))

    def merged(self, call_ids: Collection[str]) -> Mapping[str, tuple[str, str]]:
        """Return the tenant and the id of the task that runs for each of these calls, if it was merged."""
        found = self._find(RESULTS, {"_id": {"$in": list(map(receipt_key, call_ids))}}, ["value"])
        receipts = {one["_id"]: StoredValue(stored_text(one, "value"), "") for one in found}
        return read_receipts(receipts, call_ids, None)

    def plans(self, task_ids: Collection[str]) -> Sequence[Plan]:
        """Return the tasks and chords of all tenants that name one of these ids and have not expired."""
        query = {"related": {"$in": list(task_ids)}, **_unexpired(estimated_now(self._database))}
        tasks = self._find(EFFECTS, query, [*_PLAN_FIELDS, "state", "outcome"], hint="related")
        plans = [_plan(task, progress_of(StoredEffect(task))) for task in tasks]
        chords = self._find(CHORDS, query, [*_PLAN_FIELDS, *_CHORD_FIELDS], hint="related")
        return plans + [_plan(chord, _chord_progress(chord)) for chord in chords]

    def pages_at(self, starts: Collection[Position]) -> Sequence[Page]:
        """Return the pages that start exactly at these positions."""
        found = self._find(OUTPUT, {"_id": {"$in": list(map(page_id, starts))}}, None)
        return list(map(decode_page, found))

    def pages_from(self, starts: Collection[Position], length: int) -> tuple[Sequence[Page], bool]:
        """Return the pages that start within `length` offsets from these positions, and whether that is all of them."""
        ranges = [_between(key, offset - 1, offset + length) for key, offset in starts]
        pages = []
        size = 0
        with self._find(OUTPUT, {"$or": ranges}, None, limit=_PAGES_PER_READ) as found:
            for page in map(decode_page, found):
                pages.append(page)
                size += sum(entry.size for entry in page.entries)
                if size >= _BYTES_PER_READ:
                    return pages, False
        return pages, len(pages) < _PAGES_PER_READ

    def end(self, key: str) -> End:
        """Return the end of a stream."""
        found = self._find(OUTPUT, _of_stream(key), None, sort=[("_id", -1)], limit=1)
        return next((decode_page(last).end for last in found), End())


def _plan(document: Mapping[str, Any], progress: Progress) -> Plan:
    place = stored_place(document.get("place")) or Place()
    never_stored = {stored_text(document, "chord_id"), place.group, *place.ordinary, *place.publishes}
    later = [one for one in stored_ids(document.get("related")) if one not in never_stored and not one.startswith("#")]
    return Plan(stored_text(document, "tenant_id"), later, progress, stored_text(document, "queue"))


def _chord_progress(chord: Mapping[str, Any]) -> Progress:
    is_reopened = chord.get("round") != chord.get("ended_round")
    if is_reopened or not (chord.get("succeeded") or chord.get("failed")):
        return Progress.UNFINISHED
    return Progress.SUCCEEDED if chord.get("succeeded") else Progress.FAILED


class MongoOutput:
    """The output of all tenants. Every call may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)
        self._pages = self._database[OUTPUT]
        # A new primary's majority snapshot may be older than a task or its claim.
        self._latest_effects = self._database[EFFECTS].with_options(read_concern=LOCAL)
        self.is_in_memory = is_stand_in(store.database)

    @contextmanager
    def reading(self) -> Iterator[MongoOutputReads]:
        """Begin a series of reads."""
        with translated(), self._database.client.start_session(causal_consistency=True) as session:
            yield MongoOutputReads(self._database, session)

    def insert(self, pages: Sequence[Page]) -> Mapping[Position, OutboxError | None]:
        """Store pages, and return the error of each one that was refused. It is None if a page starts there already."""
        check_at = estimated_now(self._database) + CHECK_GAP
        rejections = insert_all(self._pages, [page_document(page, check_at) for page in pages])
        return {
            pages[one.index].start: None if one.code == DUPLICATE_KEY else UnstorableRowError(one.reason)
            for one in rejections
        }

    def parts(self, key: str) -> Collection[str]:
        """Return the parts that have items in a stream."""
        with translated():
            return set(self._pages.distinct("parts", _of_stream(key)))

    def claims(self, effect_ids: Collection[str]) -> Mapping[str, str]:
        """Return the current claim id of each of these tasks that is claimed."""
        tasks = self._tasks(effect_ids, {"state": State.CLAIMED.value}, ["claim_id"])
        return {task.effect_id: task.claim_id for task in tasks}

    def _tasks(
        self, effect_ids: Collection[str], query: Mapping[str, Any], fields: Sequence[str]
    ) -> list[StoredEffect]:
        tenant_ids = list({split_key(effect_id)[0] for effect_id in effect_ids})
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": {"$in": tenant_ids}, **query}
        with translated():
            found = self._latest_effects.find(query, fields, hint=BY_ID, batch_size=len(effect_ids) + 1)
            return list(map(StoredEffect, found))

    def sweep(self, limit: int) -> int:
        """Check up to `limit` pages that are due, and return their number. Deletes the streams whose calls are gone.

        Every page is checked once, because a late writer may add it to an erased stream. Only the first is again.
        """
        now = estimated_now(self._database)
        with translated():
            found = self._pages.find({"check_at": {"$lte": now}}, ["_id"], limit=limit, batch_size=limit + 1)
            due = [page["_id"] for page in found]
        if not due:
            return 0
        keys = {position_of(one).key for one in due}
        fields = [*_TASK_FIELDS, "expires_at", "review_at"]
        owners = self._tasks(set(map(owner_of, keys)), _unexpired(now), fields)
        kept = {stored_stream_of(owner): owner for owner in owners}
        with translated():
            if gone := keys - kept.keys():
                _delete(self._database, [_of_stream(key) for key in gone])
            if first_pages := [_check_again(key, kept[key], now) for key in keys - gone]:
                self._pages.bulk_write(first_pages, ordered=False)
            checked = {"_id": {"$in": due}, "check_at": {"$lte": now}}
            self._pages.update_many(checked, {"$unset": {"check_at": ""}}, hint=BY_ID)
        return len(due)


def _check_again(key: str, owner: StoredEffect, now: datetime) -> UpdateOne:
    kept_until = stored_time(owner.document, "expires_at") or stored_time(owner.document, "review_at") or now
    first_page = {"_id": page_id(Position(key, 1)), "tenant_id": owner.tenant_id}
    return UpdateOne(first_page, {"$set": {"check_at": kept_until if kept_until > now else now + CHECK_GAP}})


def erase_output(database: Database[dict[str, Any]], tasks: Sequence[StoredEffect]) -> None:
    """Delete these tasks' streams, and empty their pages in the streams of other calls. Raises the driver's errors.

    This is not part of a transaction, because a stream can have too many pages for one.
    """
    _delete(database, [prefix_range(join_key(task.effect_id, "")) for task in tasks])
    for key in {task.trace_entry(STREAM) for task in tasks} - {""}:
        task_ids = [task.task_id for task in tasks if task.trace_entry(STREAM) == key]
        with pymongo.timeout(SCAN_S):
            database[OUTPUT].update_many({**_of_stream(key), "task_id": {"$in": task_ids}}, {"$set": {"items": []}})


def _delete(database: Database[dict[str, Any]], ranges: Iterable[Mapping[str, Any]]) -> None:
    """Delete the pages that the sweep would find last, so that it can finish the work after a crash."""
    query = {"$or": list(ranges)}
    with pymongo.timeout(SCAN_S):
        database[OUTPUT].delete_many({**query, "check_at": None})
        database[OUTPUT].delete_many(query)


def _of_stream(key: str) -> dict[str, Any]:
    return prefix_range(join_key(key, ""))


def _between(key: str, above: int, below: int) -> dict[str, Any]:
    return {"_id": {"$gt": page_id(Position(key, above)), "$lt": page_id(Position(key, below))}}


def _unexpired(now: datetime) -> dict[str, Any]:
    """MongoDB deletes an expired task up to a minute late."""
    return {"expires_at": {"$not": {"$lte": now}}}


def page_id(start: Position) -> str:
    """Return the id of a page. A stream's ids sort in the order of their offsets."""
    return join_key(start.key, f"{start.offset:010d}")


def position_of(stored_id: object) -> Position:
    """Return where the page with this id starts. A damaged id belongs to no call."""
    *key, offset = split_key(str(stored_id))
    return Position(join_key(*key), int(offset) if offset.isdecimal() else 0)


def page_document(page: Page, check_at: datetime) -> dict[str, Any]:
    """Build the document of a page, which the sweep looks at from `check_at` on."""
    return {
        "_id": page_id(page.start),
        "tenant_id": split_key(page.start.key)[0],
        "task_id": page.task_id,
        "writer": page.writer,
        "next": page.end.offset,
        "size": page.end.size,
        "items": [[entry.data.decode(), entry.step, entry.part, entry.is_first] for entry in page.entries],
        "parts": sorted({entry.part for entry in page.entries}),
        "check_at": check_at,
    }


def decode_page(document: Mapping[str, Any]) -> Page:
    """Decode a page. A damaged one has no entries, so that it does not fail the read for other streams."""
    start = position_of(document["_id"])
    end = End(max(stored_count(document, "next"), start.offset + 1), stored_count(document, "size"))
    try:
        entries = [Entry(text.encode(), *others) for text, *others in document["items"]]
    except (KeyError, TypeError, ValueError, AttributeError):
        entries = []
    return Page(start, end, stored_text(document, "task_id"), stored_text(document, "writer"), entries)
