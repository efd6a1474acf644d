"""Read the recipient of a signal, and write signals to its window, on MongoDB; see `signal_lines.py`.

A sender has no claim. Its write instead depends on the task's `received` count, as the sender has read it.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

from pymongo import UpdateOne

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.keys.store.unique_keys_mongo import TASK_FIELDS, UNIQUE_KEYS, UniqueKeys, newest_task
from outbox_core.engine.keys.turns import AWAITS_KEY
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import LINEARIZABLE, LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import blocked_as_contention, session_of
from outbox_core.engine.store.base import first_of_tenant
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.results_codec import NOT_RELAYED, RESULTS
from outbox_core.engine.workflows.signal_lines import ENTITY_LINES, Amount, line_of_entity, line_of_task
from outbox_core.engine.workflows.steps import Recipient
from outbox_core.engine.workflows.store.inbox_codec import (
    KEPT_OPEN,
    append_update,
    summary_fields,
    takes_signal,
)
from outbox_core.engine.workflows.store.lines_mongo import BLOCKED_SIGNALS, UNMOVED_HOLDER, tally_fields
from outbox_core.engine.workflows.store.steps_codec import (
    CONTINUED,
    RECEIPT_FIELDS,
    RECEIVED,
    UNTIL_FINISHED,
    WAITING_LINES,
    has_receipts,
    signal_receipt_key,
)
from outbox_core.errors import ContentionError, InvalidInputError, TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.signal_lines import WaitingSignal
    from outbox_core.engine.workflows.steps import Signal

_FIELDS = (
    "tenant_id", "event_id", "state", "outcome", "done_at", "updated_at", "queue", "received", "revoked", "undone_by",
    "erased", "unique_key", UNTIL_FINISHED, AWAITS_KEY, *RECEIPT_FIELDS,
)  # fmt: skip


class Entity(NamedTuple):
    """The state of the calls that a signature stands for."""

    call: Recipient | None = None
    """The call that has the unique key. No other can start until it has ended and been undone."""
    last_id: str = ""
    """If there is no such call, the last one, as far as it is known."""
    ended_at: datetime | None = None
    """When that has ended, or was revoked."""
    was_cancelled: bool = False

    def refuses(self, one: WaitingSignal) -> bool:
        """Return whether a signal to the signature was sent before the last call was cancelled."""
        if not self.was_cancelled or one.task_id or one.is_for_new_call or one.was_retried:
            return False
        return bool(self.ended_at and one.signal.at and one.signal.at <= self.ended_at)


class Inboxes(UniqueKeys):
    """The methods for the windows of signals."""

    def recipient(
        self, task_id: str, transaction: Transaction | None = None, *, signal_id: str = ""
    ) -> Recipient | None:
        """Read what the sender of a signal needs to know about a task, or return None if the task does not exist.

        The read includes writes that have not reached a majority, because a new primary may not know that they have.
        """
        return self._recipient(self._task(task_id) | NOT_RELAYED, [line_of_task(task_id)], signal_id, transaction)

    def entity(self, unique_key: str, signal_id: str = "", likely_id: str = "") -> Entity:
        """Like `recipient`, for a signature. One command finds an unfinished call that has the `likely_id`."""
        own = {"tenant_id": self._tenant, "unique_key": {"$in": [unique_key], "$gt": ""}, "revoked": {"$ne": True}}
        unfinished = {"state": {"$in": [state.value for state in UNFINISHED]}}
        lines = [line_of_task(likely_id)] if likely_id else []
        for terms in (unfinished, {"state": State.FAILED.value, "undone_by": None}):
            if call := self._recipient(own | terms, lines, signal_id, None):
                if call.is_line_busy or call.task_id == likely_id:
                    return Entity(call)
                return Entity(replace(call, is_line_busy=not self.are_lines_empty(call.task_id, unique_key)))
        key = {"_id": {"$in": [join_key(self._tenant, unique_key)]}, "tenant_id": self._tenant}
        keys = self._database[UNIQUE_KEYS].with_options(codec_options=TOLERANT, read_concern=LOCAL)
        with translated():
            found = list(keys.aggregate([{"$match": key}, *newest_task((), [*TASK_FIELDS, "revoked_at"])], hint="_id_"))
        if not (found and found[0]["tasks"]):
            return Entity()
        last = StoredEffect(found[0]["tasks"][0])
        if self._takes_calls(last.document, None):
            return Entity(self.recipient(last.task_id, signal_id=signal_id))
        return Entity(None, last.task_id, last.revoked_at or last.done_at or last.updated_at, last.was_cancelled)

    def _recipient(
        self, query: Mapping[str, Any], lines: Sequence[str], signal_id: str, transaction: Transaction | None
    ) -> Recipient | None:
        """The task is read before its lines, and a line's holder last, which is the order in which signals move."""
        of_entity = {"$concat": [ENTITY_LINES, {"$toString": {"$ifNull": ["$unique_key", ""]}}]}
        fields = {**dict.fromkeys(_FIELDS, True), **summary_fields(signal_id)}
        joined = ("lines", "ordering_key")
        blocked: list[dict[str, Any]] = [{"$match": BLOCKED_SIGNALS}, {"$sort": {"position": 1, "_id": 1}}]
        pipeline: list[dict[str, Any]] = [
            {"$match": query},
            {"$project": {**fields, "lines": [*({"$literal": line} for line in lines), of_entity]}},
            first_of_tenant(EFFECTS, "blocked", joined, blocked, ["ordering_key"]),
            first_of_tenant(EFFECTS, "holder", joined, [{"$match": UNMOVED_HOLDER}], ["ordering_key"]),
        ]
        effects = self._in(transaction, EFFECTS).with_options(codec_options=TOLERANT, read_concern=LOCAL)
        options: dict[str, Any] = {"hint": "_id_"} if "_id" in query else {}
        with translated():
            tasks = list(effects.aggregate(pipeline, session=session_of(transaction), **options))
        if not tasks:
            return None
        return self._as_recipient(min(tasks, key=lambda task: (AWAITS_KEY in task, task["_id"])), signal_id)

    def _as_recipient(self, task: Mapping[str, Any], signal_id: str) -> Recipient:
        stored = StoredEffect(task)
        received = task.get("received", 0)
        is_count = type(received) is int and (received > 0 or "received" not in task)  # Updates compare it.
        if task.get("is_damaged") or not is_count:
            raise InvalidInputError(f"the stored task {stored.task_id} is malformed: its signals cannot be read")
        names = task.get("names", [])
        if signal_id and not names and has_receipts(task):
            names = list(self.signal_receipts(stored.task_id, [signal_id]).values())
        busy_lines = [one["ordering_key"] for one in (*task["blocked"], *task["holder"])]
        of_entity = line_of_entity(stored.unique_key)
        return Recipient(
            tenant_id=self._tenant,
            task_id=stored.task_id,
            state=stored_text(task, "state"),
            queue=stored_text(task, "queue"),
            open=task.get("state") != State.DONE or stored.is_continued,
            revoked=stored.is_revoked,
            received=received,
            signals=task["unread"]["count"],
            size=task["unread"]["bytes"],
            line=of_entity if task.get(UNTIL_FINISHED) or of_entity in busy_lines else line_of_task(stored.task_id),
            is_line_busy=bool(busy_lines),
            unique_key=stored.unique_key,
            updated_at=stored.updated_at,
            has_signal=bool(names),
            signal_name=next((name for name in names if isinstance(name, str)), ""),
            has_receipts=has_receipts(task),
            is_closed=task["is_closed"] and not stored.is_continued,
            is_ending=task["is_ending"],
            is_undone=bool(stored.undone_by),
            is_erased=stored.is_erased,
            is_signal_unread=task["unread"].get("has_id", False),
            was_cancelled=stored.was_cancelled,
        )

    def await_majority(self, recipient: Recipient) -> None:
        """Return once no failover can undo what was read of a task. Raises TransientError otherwise."""
        effects = self._effects.with_options(read_concern=LINEARIZABLE)
        with translated():
            task = effects.find_one(self._task(recipient.task_id), ["received"], hint=BY_ID) or {}
        if task.get("received", 0) < recipient.received:
            raise ContentionError(f"task {recipient.task_id} changed while a signal was being stored")

    def signal_receipts(self, task_id: str, signal_ids: Collection[str]) -> dict[str, str]:
        """Return the names of those of the signals that a task has read, and no longer has in its document, by id."""
        keys = {signal_receipt_key(task_key(self._tenant, task_id), one): one for one in signal_ids}
        found = self._find(RESULTS, {"_id": {"$in": list(keys)}}, ["value"], hint=BY_ID, batch_size=len(keys) + 1)
        return {keys[receipt["_id"]]: stored_text(receipt, "value") for receipt in found}

    def deliver(self, recipient: Recipient, signals: Sequence[Signal], *, drained_line: str = "") -> bool:
        """Add signals to a task's window, and make the task due if it waits for one of them.

        Returns False, with nothing written, if the task has ended or received something since it was read.
        """
        query = {**self._task(recipient.task_id), "received": recipient.received or None}
        if recipient.has_ended:
            query["erased"] = None
        else:
            query |= {"$or": [{"state": {"$ne": State.DONE.value}}, CONTINUED]}
            query |= {"revoked": {"$ne": True}, "undone_by": None}
        return self._update(query, append_update(signals, drained_line))

    def deliver_new(self, known: Recipient, signal: Signal) -> bool:
        """Like `deliver`, for a signal that the task cannot have. The server checks that the task has room for it.

        The task may therefore have been read long ago, and concurrent senders need not repeat their writes. This also
        returns False in rare states, for which the sender reads the task again.
        """
        query = {**self._task(known.task_id), "state": {"$in": [state.value for state in UNFINISHED]}}
        query |= {"unique_key": known.unique_key or None, AWAITS_KEY: None, "revoked": {"$ne": True}, "undone_by": None}
        return self._update({**query, "$expr": takes_signal(*signal.fullest_window)}, append_update([signal]))

    def are_lines_empty(self, task_id: str, unique_key: str) -> bool:
        """Return whether no signal waits for a task or for an entity. Either may be ""."""
        lines = [line_of_task(task_id), *([line_of_entity(unique_key)] if unique_key else ())]
        own = {"tenant_id": self._tenant, "ordering_key": {"$in": lines}}
        first = [{"$limit": 1}, {"$project": {"_id": True}}]
        holders = {"coll": EFFECTS, "pipeline": [{"$match": own | UNMOVED_HOLDER}, *first]}
        pipeline: list[Any] = [{"$match": own | BLOCKED_SIGNALS}, *first, {"$unionWith": holders}]
        with translated():
            return not list(self._effects.with_options(read_concern=LOCAL).aggregate(pipeline, hint="ordered"))

    def keep_inbox_open(self, task_id: str) -> bool:
        """Make `close_inbox` fail in the task's current run. Returns False if the task does not exist."""
        return self._update(self._task(task_id), [{"$set": {KEPT_OPEN: "$claim_id"}}])

    def _remove_from_tallies(self, repeated: Sequence[NewTask]) -> None:
        """Subtract the signals that were added to the tallies of their lines, and then found to be stored already."""
        writes = [
            UpdateOne(
                {"_id": join_key(task.tenant_id, task.key.name), "tenant_id": task.tenant_id},
                [{"$set": tally_fields(Amount(-1, -task.waiting_signal.value_size))}],
                hint=BY_ID,
            )
            for task in repeated
            if task.key and task.waiting_signal
        ]
        if writes:
            with suppress(TransientError), translated(), blocked_as_contention():  # A later count corrects the tally.
                self._database["ordering_keys"].bulk_write(writes)

    def note_waiting_line(self, task_id: str, line: str) -> None:
        """Tell a task to wake the holder of a line when it needs a signal, and when it ends.

        This counts as an arrival, so a run that does not know it yet is resumed as soon as it waits.
        """
        query = {**self._task(task_id), WAITING_LINES: {"$ne": line}}
        lines = {"$concatArrays": [{"$ifNull": [f"${WAITING_LINES}", []]}, {"$literal": [line]}]}
        self._update(query, [{"$set": {WAITING_LINES: lines, "received": {"$add": [RECEIVED, 1]}}}])
