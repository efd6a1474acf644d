"""Wake consumers when a deletion has committed. Notifications only shorten the wait for the next poll."""

from __future__ import annotations

import atexit
import logging
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING

from outbox_core.common.background import OutboxThread
from outbox_core.common.listening import SharedListener
from outbox_core.errors import OutboxError, TransientError
from outbox_core.postgres import driver
from outbox_core.postgres.database import quoted, translated

if TYPE_CHECKING:
    from outbox_core.postgres.database import Database, OwnConnection, Queries

_RECONNECT_S = 1.0
_LISTENER_CHECK_S = 5.0
_POOLER_PROBES = 10
_FIRST_CHECK_S = 0.005
_LONGEST_CHECK_S = 1.0

# Without `synchronous_commit`, the lock of NOTIFY is not held while a disk or a standby answers.
_NOTIFY_ENDED = """SET LOCAL synchronous_commit = off;
SELECT id, tenant, pg_notify(%(channel)s, tenant) FROM unnest(%(ids)s::text[], %(tenants)s::text[]) AS asked(id, tenant)
WHERE pg_visible_in_snapshot(id::xid8, pg_current_snapshot())"""

_log = logging.getLogger("outbox.lifecycle")


class Notifier:
    """Notifies on the outbox's own connection, once a writer's transaction has ended.

    A transaction that notifies holds a lock on the whole server until its commit is flushed, so the writer's must not.
    """

    def __init__(self, query: Queries) -> None:
        self._query = query
        self._pending: set[tuple[str, str]] = set()
        self._sending = threading.Lock()
        self._lock = threading.Lock()
        self._added_at = 0.0
        self._running = False

    def notify_after(self, transaction_id: str, tenant_id: str) -> None:
        """Notify of a tenant's change when a transaction ends."""
        with self._lock:
            self._pending.add((transaction_id, tenant_id))
            self._added_at = time.monotonic()
            if not self._running:
                OutboxThread(target=self._run, name="outbox-notifier", daemon=True).start()
                atexit.register(self.close)
                self._running = True

    def close(self) -> None:
        """Notify for the transactions that have ended, and forget the others."""
        self._send()
        with self._lock:
            self._pending.clear()

    def _run(self) -> None:
        while True:
            time.sleep(min(_FIRST_CHECK_S + (time.monotonic() - self._added_at) / 10, _LONGEST_CHECK_S))
            self._send()
            with self._lock:
                if not self._pending:
                    atexit.unregister(self.close)
                    self._running = False
                    return

    def _send(self) -> None:
        with self._sending:
            with self._lock:
                ended = list(self._pending)
            if not ended:
                return
            ids, tenants = map(list, zip(*ended, strict=True))
            try:
                rows = self._query(_NOTIFY_ENDED, channel=self._query.database.schema, ids=ids, tenants=tenants)
                ended = [(row["id"], row["tenant"]) for row in rows]
            except OutboxError as error:
                _log.info("consumers were not notified, and will find the change by polling: %s", error)
            with self._lock:
                self._pending.difference_update(ended)


class Listener(SharedListener):
    """Receives the notifications."""

    def __init__(self, database: Database) -> None:
        super().__init__()
        self._database = database
        self._listen = f"LISTEN {quoted(database.schema)}"

    def _run(self) -> None:
        reported = False
        while self._is_needed():
            try:
                with closing(self._database.connect()) as connection:
                    if self._is_shared(connection):
                        connection.close()
                        self._stand_by()
                        continue
                    connection.rows(self._listen)
                    reported = False
                    self._call(None)
                    self._receive(connection)
            except (driver.Error, TransientError) as error:
                if not reported:
                    cause = translated(error) if isinstance(error, driver.Error) else error
                    _log.warning("notifications are unavailable, so new work is found by polling: %s", cause)
                reported = True
                time.sleep(_RECONNECT_S)

    def _is_shared(self, connection: OwnConnection) -> bool:
        """Detect a transaction pooler. After LISTEN, it would pass the notifications to its other clients."""
        backend = _backend(connection)
        if backend == connection.info.backend_pid:
            return False
        # Only a session pooler keeps a backend for this client, and from all others.
        with closing(self._database.connect()) as other:
            return any(
                _backend(connection) != backend or _backend(other) == backend or _backend(connection) != backend
                for _ in range(_POOLER_PROBES)
            )

    def _stand_by(self) -> None:
        _log.info("OUTBOX_POSTGRES_URL leads to a transaction pooler, so new work is found by polling")
        while self._callbacks:
            time.sleep(_RECONNECT_S)

    def _receive(self, connection: OwnConnection) -> None:
        """Pass notifications on until nobody needs them, or the server turns out to be read-only."""
        check_at = time.monotonic() + _LISTENER_CHECK_S
        while self._callbacks:
            for payload in connection.notified(_RECONNECT_S):
                self._call(payload)
            if time.monotonic() >= check_at:
                connection.rows(self._listen)  # The server reports nothing to an idle connection.
                if not connection.fit:
                    return
                check_at = time.monotonic() + _LISTENER_CHECK_S


def _backend(connection: OwnConnection) -> int:
    return int(connection.rows("SELECT pg_backend_pid() AS pid")[0]["pid"])
