"""Change collections and indexes without holding up writes, and log what a change waits for.

A change needs its collection's exclusive lock. The request waits for every open transaction on the collection, and all
later writes wait behind it. So it is withdrawn after LOCK_WAIT_S, and repeated after a pause.

While longer transactions overlap, no such request succeeds. So after PATIENCE_S, the requests overlap too: MongoDB then
refuses every new transaction, but other writes pass whenever the oldest request is withdrawn.
"""

from __future__ import annotations

import logging
import math
import threading
from concurrent.futures import wait
from contextlib import contextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import pymongo
from pymongo.errors import OperationFailure, PyMongoError

from outbox_core.common.background import in_background
from outbox_core.common.system import SystemClock
from outbox_core.engine.mongo.errors import LOCK_TIMEOUT, REFUSALS
from outbox_core.schema import index_builds
from outbox_core.schema.lease import SchemaLease

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Sequence

    from pymongo import IndexModel
    from pymongo.database import Database

INDEX_BUILD_S = 6 * 3_600
"""Building an index on a large collection takes far longer than OP_TIMEOUT."""

LOCK_WAIT_S = 1.0
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 8.0
"""MongoDB aborts a transaction that meets a waiting request for the lock, so the pauses grow."""

PATIENCE_S = 10.0
INSIST_S = 15.0
"""The longest time for which new transactions are refused. The outbox retries for GAP_GRACE, PyMongo for 120 s."""

REPORT_INTERVAL_S = 10.0
_CHECK_INTERVAL_S = 0.2
_FIRST_LOCK_WAIT_S = 0.25

_BUILD_LOCK_WAIT_S = 0.01
_CLEARING_S = 1.5
_LONGEST_CLEARING_PAUSE_S = 30.0
_CLEARING_WAIT_S = 0.5
"""Less than STALL_S, so that no other process takes such a request for that of a build."""

_NO_SUCH_INDEX = 27
_NAMESPACE_EXISTS = 48
_LOCK_ERRORS = frozenset({LOCK_TIMEOUT, 46})  # The second is LockBusy.
_BUILD_IN_PROGRESS = 12587
_UNUSED_INDEX = "outbox_lock_check"
_LOCK_CHECK_RESULTS = frozenset({_NO_SUCH_INDEX, _BUILD_IN_PROGRESS, *REFUSALS})

_log = logging.getLogger("outbox.schema")
_clock = SystemClock()


class SchemaChanges:
    """One process's changes to a database. Each can be repeated, and raises the driver's errors."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self.database = database
        self.lease = SchemaLease(database)
        self._reported_at: dict[str, float] = {}
        self._insists = False

    def create(self, collection: str, options: dict[str, Any]) -> None:
        """Create a collection, or give an existing one the options."""
        self.lease.renew()
        if not self.database.list_collection_names(filter={"name": collection}):
            create = partial(self.database.create_collection, collection, check_exists=False, **options)
            self._briefly(collection, create, harmless={_NAMESPACE_EXISTS})
        if not options.items() <= self.database[collection].options().items():
            self.modify(collection, options)

    def modify(self, collection: str, options: dict[str, Any]) -> bool:
        """Return False if the user lacks collMod, as readWrite does. A validator only guards against other programs."""
        self._await_lock(collection)  # Behind a router, collMod keeps waiting after its time limit.
        try:
            self._briefly(collection, partial(self.database.command, "collMod", collection, **options))
        except OperationFailure as error:
            if error.code not in REFUSALS:
                raise
            return False
        return True

    def drop_index(self, collection: str, name: str) -> None:
        """Drop an index if it exists."""
        if name in index_builds.read_indexes(self.database, collection).ready:
            self._briefly(collection, partial(self.database[collection].drop_index, name), harmless={_NO_SUCH_INDEX})

    def build(self, collection: str, models: Sequence[IndexModel]) -> None:
        """Build the indexes that are missing. A time limit would abort the build, so the lock is tried first."""
        names = [model.document["name"] for model in models]
        self._await_other_build(collection, names)
        ready = index_builds.read_indexes(self.database, collection).ready
        missing = [name for name in names if name not in ready]
        if not missing:
            self.database[collection].create_indexes(list(models))  # Without the lock, this compares the definitions.
            return
        if documents := self.database[collection].estimated_document_count():
            _log.info(
                "building %s on %s, which has about %s documents", ", ".join(missing), collection, f"{documents:,}"
            )
        self._await_lock(collection)
        built = in_background("changing the schema", partial(self._create_indexes, collection, models))
        self._watch_build(collection, lambda: bool(wait([built], _CHECK_INTERVAL_S).done))
        built.result()

    def _create_indexes(self, collection: str, models: Sequence[IndexModel]) -> None:
        with pymongo.timeout(INDEX_BUILD_S):
            self.database[collection].create_indexes(list(models), commitQuorum=index_builds.QUORUM)

    def _await_other_build(self, collection: str, names: Sequence[str]) -> None:
        """A build continues on the server after its process has ended."""

        def building() -> list[str]:
            return sorted(index_builds.read_indexes(self.database, collection).building.intersection(names))

        def has_ended() -> bool:
            _clock.sleep(_CHECK_INTERVAL_S)
            return not building()

        if started := building():
            _log.info("waiting for another process's build of %s on %s", ", ".join(started), collection)
            index_builds.lower_quorum(self.database, collection, started)
            self._watch_build(collection, has_ended)

    def _watch_build(self, collection: str, has_ended: Callable[[], bool]) -> None:
        started_at = self._reported_at["build"] = _clock.monotonic()
        pause_s = FIRST_PAUSE_S
        clear_at = started_at + pause_s
        while not has_ended():
            self.lease.renew()
            if self.free_writes(collection):
                continue
            if index_builds.are_transactions_refused(self.database, collection):
                self._abort_blockers_or_warn(collection)
                self._insist(collection, self._lock_check(collection), _LOCK_CHECK_RESULTS)
                continue
            if self.is_report_due("build"):
                phase = index_builds.read_phase(self.database, collection).text
                elapsed_s = _clock.monotonic() - started_at
                _log.info("the build on %s has run for %.0f s: %s%s", collection, elapsed_s, phase, self._outages())
            if _clock.monotonic() >= clear_at:
                if index_builds.read_phase(self.database, collection).may_wait:
                    self._clear_lock(collection)
                pause_s = min(2 * pause_s, _LONGEST_CLEARING_PAUSE_S)
                clear_at = _clock.monotonic() + pause_s

    def _clear_lock(self, collection: str) -> None:
        """Keep new transactions from overlapping older ones for a moment, so that a build can get its lock.

        Some of a build's requests wait only about 10 ms, and are repeated each second. Under a steady load of longer
        transactions, none of them would succeed.
        """
        try_lock = partial(_has_run, self._lock_check(collection), _LOCK_CHECK_RESULTS, _CLEARING_WAIT_S)
        started_at = _clock.monotonic()
        is_clearing = try_lock() and _clock.monotonic() - started_at > _BUILD_LOCK_WAIT_S
        while is_clearing:
            is_clearing = try_lock() and _clock.monotonic() - started_at < _CLEARING_S

    def free_writes(self, collection: str) -> bool:
        """Abort the transactions that make writes wait behind a build. Returns whether writes were waiting."""
        if not index_builds.are_writes_stalled(self.database, collection):
            return False
        self._abort_blockers_or_warn(collection)
        return True

    def _abort_blockers_or_warn(self, collection: str) -> None:
        try:
            self._abort_blockers(collection)
        except OperationFailure as error:
            if self.is_report_due("stall"):
                _log.warning(
                    "writes to %s wait behind an index build, which waits for an open transaction; it cannot be "
                    "aborted (%s), so run `outbox schema` as a user who also has clusterMonitor and hostManager, "
                    "or the actions inprog, serverStatus and killAnySession",
                    collection,
                    (error.details or {}).get("codeName", error.code),
                )

    def _abort_blockers(self, collection: str) -> None:
        for transaction in index_builds.abort_blockers(self.database, collection):
            _log.warning(
                "aborted a transaction of %s that was open for %.0f s, because it held up a schema change on %s",
                transaction.client,
                transaction.open_s,
                collection,
            )

    def is_report_due(self, subject: str) -> bool:
        """Return True at most once in each REPORT_INTERVAL_S."""
        now = _clock.monotonic()
        is_due = now - self._reported_at.get(subject, -math.inf) >= REPORT_INTERVAL_S
        if is_due:
            self._reported_at[subject] = now
        return is_due

    def _lock_check(self, collection: str) -> Callable[[], None]:
        """Return a command that only takes the lock. Dropping an unknown index does, and needs only readWrite."""
        return partial(self.database[collection].drop_index, _UNUSED_INDEX)

    def _await_lock(self, collection: str) -> None:
        self._briefly(collection, self._lock_check(collection), harmless=_LOCK_CHECK_RESULTS)

    def _briefly(self, collection: str, command: Callable[[], object], harmless: Container[int] = ()) -> None:
        """Repeat a command until it gets its lock within LOCK_WAIT_S.

        MongoDB aborts the transactions that meet a request. So the first is short, and none is made while it would
        wait for the same transactions again.
        """
        wait_s = _FIRST_LOCK_WAIT_S
        pause_s = FIRST_PAUSE_S
        has_retried = False
        insist_at = _clock.monotonic() + PATIENCE_S
        while not self._try(collection, command, harmless, wait_s):
            self.database.command("ping")  # The time may have run out because no server answers.
            suspects = index_builds.open_transactions(self.database, wait_s)
            self._pause(pause_s)
            while suspects and suspects <= index_builds.open_transactions(self.database, wait_s):
                self._report_wait(collection)
                self._pause(FIRST_PAUSE_S)
            if pause_s > FIRST_PAUSE_S:
                self._report_wait(collection)
            wait_s = min(4 * wait_s, LOCK_WAIT_S)
            pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
            self._insists = self._insists or (has_retried and _clock.monotonic() >= insist_at)
            has_retried = True

    def _try(self, collection: str, command: Callable[[], object], harmless: Container[int], wait_s: float) -> bool:
        """Once one change has had to insist, the later ones do so at once."""
        if self._insists:
            return self._insist(collection, command, harmless)
        return _has_run(command, harmless, wait_s)

    def _insist(self, collection: str, command: Callable[[], object], harmless: Container[int]) -> bool:
        """Repeat a command for INSIST_S while no transaction can begin. Open ones are aborted if the user may."""
        until = _clock.monotonic() + INSIST_S
        with self._refusing_transactions(collection):
            while not _has_run(command, harmless, _CLEARING_WAIT_S):
                if _clock.monotonic() >= until:
                    return False
                self.lease.renew()
                with suppress(OperationFailure):
                    self._abort_blockers(collection)
        return True

    @contextmanager
    def _refusing_transactions(self, collection: str) -> Iterator[None]:
        """Keep overlapping requests for the lock waiting. The block's own commands report any error."""
        try_lock = partial(_has_run, self._lock_check(collection), _LOCK_CHECK_RESULTS, _CLEARING_WAIT_S)
        has_ended = threading.Event()

        def keep_asking() -> None:
            while not has_ended.wait(_CHECK_INTERVAL_S):
                in_background("changing the schema", try_lock)

        in_background("changing the schema", keep_asking)
        try:
            yield
        finally:
            has_ended.set()

    def _report_wait(self, collection: str) -> None:
        if self.is_report_due("lock"):
            _log.info("waiting for an open transaction on %s to end%s", collection, self._outages())

    def _pause(self, seconds: float) -> None:
        until = _clock.monotonic() + seconds
        while _clock.monotonic() < until:
            self.lease.renew()
            _clock.sleep(_CHECK_INTERVAL_S)

    def _outages(self) -> str:
        members = index_builds.unreachable_members(self.database)
        return f"; these members do not answer: {', '.join(members)}" if members else ""


def _has_run(command: Callable[[], object], harmless: Container[int], wait_s: float) -> bool:
    try:
        with pymongo.timeout(wait_s):
            command()
    except PyMongoError as error:
        code = error.code if isinstance(error, OperationFailure) else None
        if error.timeout or code in _LOCK_ERRORS:
            return False
        if code not in harmless:
            raise
    return True
