"""Move committed calls from PostgreSQL to MongoDB: lock, store, then delete.

A crash between the last two moves a row twice. Its task or signal id was chosen by the sender, so it is stored once.
"""

from __future__ import annotations

import base64
import logging
import zlib
from datetime import timedelta
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.effects.model import DEFAULT_TENANT, NewTask
from outbox_core.effects.running import acting_for
from outbox_core.effects.steps import plain_message
from outbox_core.errors import ConfigurationError, InvariantError, TransientError
from outbox_core.events.transaction import retry_transaction
from outbox_core.tasks.api import enqueue_tasks
from outbox_core.tasks.signalling import send_signal
from outbox_core.tasks.sql_rows import SqlRow, SqlSignal, decode_row

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.tasks.sql_rows import SqlCalls

RELAY = "outbox.relay"
"""The task that holds a row which could not be stored. It tries once more, and otherwise becomes a dead letter."""

BATCH = 500
_MAX_FAILURES = 3

_log = logging.getLogger("outbox.relay")


class Relay:
    """One worker's relay. The table lets one at a time take rows, which keeps them in order."""

    def __init__(self, calls: SqlCalls, store: Store, runtime: Runtime) -> None:
        self._calls = calls
        self._store = store
        self._runtime = runtime
        self._limit = BATCH
        self._failures = (0, 0)

    def move(self, queue: str = "") -> int:
        """Move one batch, and return its size. A call of `RELAY` goes to `queue`. Raises TransientError."""
        with self._calls.taken(self._limit) as rows:
            if rows:
                self._move(rows, queue)
        self._limit = min(2 * self._limit, BATCH)
        return len(rows)

    def _move(self, rows: Sequence[SqlRow], queue: str) -> None:
        try:
            store_rows(self._store, self._runtime, rows)
        except TransientError as error:
            self._limit = 1
            if len(rows) > 1 or not self._keeps_failing(rows[0]):
                raise
            self._set_aside(rows[0], queue, error)
        except (ConfigurationError, InvariantError):
            raise
        except Exception as error:  # noqa: BLE001 - whatever a damaged row causes
            if len(rows) == 1:
                self._set_aside(rows[0], queue, error)
                return
            self._move(rows[: len(rows) // 2], queue)
            self._move(rows[len(rows) // 2 :], queue)

    def _keeps_failing(self, row: SqlRow) -> bool:
        """Count a row's failures while MongoDB answers. Some of its refusals, such as of size, are transient."""
        self._store.maintenance.now()
        row_id, count = self._failures
        self._failures = (row.row_id, count + 1 if row_id == row.row_id else 1)
        return self._failures[1] >= _MAX_FAILURES

    def _set_aside(self, row: SqlRow, queue: str, error: Exception) -> None:
        data = row.payload.encode()
        task_id = f"relay:{row.row_id}:{sha256(data).hexdigest()[:16]}"
        message = plain_message(row.age.total_seconds(), base64.b64encode(zlib.compress(data)).decode())
        call = NewTask(tenant_id=DEFAULT_TENANT, task_id=task_id, bot_id=RELAY, message=message, queue=queue)
        enqueue_tasks(self._store, self._runtime, [call])
        _log.warning("a row could not be relayed, and is kept in the task %s: %s", task_id, error)


def row_set_aside(age_s: float, packed: str, waited: timedelta) -> SqlRow:
    """Return the row in the arguments of a call of `RELAY` that was stored `waited` ago."""
    return SqlRow(0, zlib.decompress(base64.b64decode(packed)).decode(), timedelta(seconds=age_s) + waited)


def store_rows(store: Store, runtime: Runtime, rows: Sequence[SqlRow]) -> None:
    """Store rows in one transaction, in their order. Safe to repeat. Raises DefinitiveError if one is refused."""
    contents = [decode_row(row.payload, row.age) for row in rows]

    def write(opened: OutboxTransaction) -> None:
        tasks: dict[tuple[str, str], NewTask] = {}
        for content in contents:
            if not isinstance(content, SqlSignal):
                for task in content:
                    tasks.setdefault((task.tenant_id, task.task_id), task)
                continue
            if tasks:  # One of them may be the signal's recipient.
                enqueue_tasks(store, runtime, list(tasks.values()), opened)
                tasks.clear()
            with acting_for(content.own_tenant):
                send_signal(store, runtime, content.tenant_id, content.task_id, content.signal, opened)
        if tasks:
            enqueue_tasks(store, runtime, list(tasks.values()), opened)

    retry_transaction(store.tenant(DEFAULT_TENANT), runtime, write)
