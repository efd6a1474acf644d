"""Find out whether MongoDB takes writes, and why not."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import pymongo
from bson import ObjectId
from pymongo.errors import OperationFailure, PyMongoError

from outbox_core.engine.mongo.client import DURABLE, LINEARIZABLE, is_stand_in
from outbox_core.engine.mongo.errors import as_outbox_error, is_contention, translated
from outbox_core.errors import AccessDeniedError
from outbox_core.operations.health.write_refusals import WriteRefusal

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store

_TICKS = "ticks"
_LONGEST_WAIT_S = 5.0
_ANSWER_KEPT_S = 5.0

_NO_MAJORITY = WriteRefusal(
    "they do not reach a majority of the replica set",
    "check `rs.status()`, and bring back the members that are down or behind",
)
_BLOCKED = WriteRefusal(
    "they do not finish, as under `fsyncLock`, on a stalled disk or without a majority",
    "check `db.currentOp()` and `rs.status()`, and end a backup's lock with `db.fsyncUnlock()`",
)
_NOT_ALLOWED = WriteRefusal(
    "this MongoDB user may not write",
    "grant it the worker role of `outbox schema --roles`",
    is_for_this_user=True,
)


class MongoWriteProbe:
    """Tries a write without changing any data."""

    def __init__(self, store: Store) -> None:
        self._database = store.database
        self._wait_s = min(_LONGEST_WAIT_S, store.limits.op_timeout.total_seconds())
        self._clock = store.clock
        self._refusal: WriteRefusal | None = None
        self._probed_at = -math.inf

    def refusal(self) -> WriteRefusal | None:
        """Return why a write fails now, if it does. That can take several seconds, so the answer is kept briefly.

        Raises TransientError if MongoDB does not answer reads either.
        """
        if self._clock.monotonic() - self._probed_at >= _ANSWER_KEPT_S:
            with translated():
                self._refusal = self._probe()
            self._probed_at = self._clock.monotonic()
        return self._refusal

    def _probe(self) -> WriteRefusal | None:
        if is_stand_in(self._database):
            return None
        hello = self._database.command("hello")
        if "setName" not in hello and hello.get("msg") != "isdbgrid":
            return None  # `require_fit` reports a server without transactions.
        return self._stalled() or self._rejected()

    def _stalled(self) -> WriteRefusal | None:
        """A linearizable read waits until a write of the server's own is on a majority. Any reader may make one."""
        try:
            with pymongo.timeout(self._wait_s):
                self._database.get_collection(_TICKS, read_concern=LINEARIZABLE).find_one({"_id": "write_check"})
        except PyMongoError as error:
            if not error.timeout:
                return None  # This says nothing about writes, as in an election.
            last = self._database.command("hello").get("lastWrite", {})  # A router does not say.
            return _BLOCKED if last.get("opTime") == last.get("majorityOpTime") else _NO_MAJORITY
        return None

    def _rejected(self) -> WriteRefusal | None:
        """Insert a document in a transaction that is then aborted. It has a new id, so it locks nothing of workers."""
        try:
            if not self._database.list_collection_names(filter={"name": _TICKS}):
                return None  # A router would create the database.
            with pymongo.timeout(self._wait_s), self._database.client.start_session() as session:
                session.start_transaction(write_concern=DURABLE)
                self._database[_TICKS].insert_one({"_id": f"probe.{ObjectId()}"}, session=session)
        except OperationFailure as error:
            if isinstance(as_outbox_error(error), AccessDeniedError):
                return _NOT_ALLOWED
            if is_contention(error) or error.timeout:
                return None
            answer = str(error).partition(", full error")[0]
            fix = "free disk space or raise the storage quota, or lift the block with `setUserWriteBlockMode`"
            return WriteRefusal(f"it answers {answer!r:.200}", fix)
        return None


def advice_on_workers(probe: MongoWriteProbe, remedy: str, *, problem: str = "") -> str:
    """Return a problem with the workers and its remedy, or else the refusal of writes that only makes it seem so."""
    refusal = probe.refusal()
    if refusal and not refusal.is_for_this_user:
        return refusal.advice
    if refusal:
        remedy = f"{refusal.advice}; otherwise {remedy}"
    return f"{problem}; {remedy}" if problem else remedy
