"""The session of a relay from PostgreSQL, which the next holder of the relay's lock can end.

MongoDB keeps the transaction of a dead client for 60 to 90 s. So a relay records its session before it uses it. The
session serves nothing else, and ending it can only abort a batch that is still in PostgreSQL.
"""

from __future__ import annotations

import logging
import math
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo.errors import OperationFailure

from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import REFUSALS, translated
from outbox_core.engine.mongo.transactions import MongoTransactions
from outbox_core.engine.store.transitions_codec import NOW

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    from pymongo.client_session import ClientSession
    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction

_RECORD = {"_id": "relay_sessions"}
_RECORD_EVERY_S = 60.0
_KEPT_MS = 300_000
"""Longer than _RECORD_EVERY_S and the life of a transaction together."""

_SESSIONS = {"$cond": [{"$isArray": "$sessions"}, "$sessions", []]}

_log = logging.getLogger("outbox.relay")


class TransactionsWithRelays(MongoTransactions):
    """The transactions of a store, including those of relays."""

    def relay_session(self) -> MongoRelaySession:
        """Return a new session for a relay. No I/O."""
        return MongoRelaySession(self._database, self._begin_in)


class MongoRelaySession:
    """The transactions of one relay from PostgreSQL. `lock_id` identifies the lock that it shares with other relays."""

    def __init__(
        self,
        database: Database[dict[str, Any]],
        begin_in: Callable[[ClientSession], AbstractContextManager[Transaction]],
    ) -> None:
        self._client = database.client
        self._ticks = database.get_collection("ticks", codec_options=TOLERANT, read_concern=LOCAL)
        self._begin_in = begin_in
        self._session: ClientSession | None = None
        self._recorded_for = ""
        self._recorded_at = -math.inf
        self._was_refused = False

    @contextmanager
    def begin(self, lock_id: str) -> Iterator[Transaction]:
        """Like `OwnTransactions.begin`, for one transaction at a time."""
        with translated():
            if self._session is None:
                self._session = self._client.start_session(causal_consistency=False)
            self._record(self._session, lock_id)
        with self._begin_in(self._session) as transaction:
            yield transaction

    def _record(self, session: ClientSession, lock_id: str) -> None:
        now = time.monotonic()
        if lock_id == self._recorded_for and now - self._recorded_at < _RECORD_EVERY_S:
            return
        session_id = session.session_id["id"]
        is_recent = {"$gt": ["$$this.at", {"$subtract": [NOW, _KEPT_MS]}]}
        is_other = {"$ne": ["$$this.id", session_id]}
        kept = {"$filter": {"input": _SESSIONS, "cond": {"$and": [is_recent, is_other]}}}
        own = {"id": session_id, "lock": {"$literal": lock_id}, "at": NOW}
        self._ticks.update_one(_RECORD, [{"$set": {"sessions": {"$concatArrays": [kept, [own]]}}}], upsert=True)
        self._recorded_for = lock_id
        self._recorded_at = now

    def end_others(self, lock_id: str, within_s: float) -> None:
        """Abort what the lock's earlier holders have left open. Raises TransientError without an answer in time."""
        with translated(), pymongo.timeout(within_s):
            of_lock = {"$filter": {"input": _SESSIONS, "cond": {"$eq": ["$$this.lock", {"$literal": lock_id}]}}}
            record = self._ticks.find_one(_RECORD, {"sessions": of_lock}) or {}
            # Until it has been recorded, `begin` may be assigning the session its id in another thread.
            own = self._session.session_id["id"] if self._session is not None and self._recorded_for else None
            others = [{"id": one["id"]} for one in record.get("sessions", ()) if one.get("id") not in (own, None)]
            if others and own is not None:
                self._kill(others)

    def _kill(self, sessions: list[dict[str, Any]]) -> None:
        """A user needs no privilege to end its own sessions. If this fails, the transactions expire."""
        try:
            self._client.admin.command("killSessions", sessions)
        except OperationFailure as error:
            if error.code in REFUSALS and not self._was_refused:
                self._was_refused = True
                _log.warning("MongoDB refuses killSessions, so a worker that dies can delay the relay by 90 s")
