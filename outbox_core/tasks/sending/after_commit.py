"""Keep calls, signals and events in memory until a database without the outbox's table has committed."""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.system import retry_transient
from outbox_core.common.wait_budget import wait_budget
from outbox_core.errors import ConfigurationError, DefinitiveError, OutboxError, TransientError
from outbox_core.tasks.sending.publish_errors import failing_as_publish
from outbox_core.tasks.sql.relay import set_aside, store_rows
from outbox_core.tasks.sql.rows import SqlRow, describe_row

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.runtime import TaskRuntime

_log = logging.getLogger("outbox.relay")

_ROWS_PER_WRITE = 100


class PendingRows:
    """An `on_commit` function that stores rows as the relay does, so the ids that their sender has stay valid."""

    def __init__(self, store: Store, runtime: TaskRuntime, payloads: Iterable[str]) -> None:
        self._store = store
        self._runtime = runtime
        self.payloads = list(payloads)
        self._called_at = time.monotonic()

    def __call__(self) -> None:
        """Store the rows, unless this has run before. Raises TransientError or ConfigurationError."""
        now = time.monotonic()
        age = timedelta(seconds=now - self._called_at)
        rows = [SqlRow(0, payload, age, now) for payload in self.payloads]
        self.payloads = []
        with failing_as_publish(), wait_budget(self._runtime.limits.op_timeout):
            for start in range(0, len(rows), _ROWS_PER_WRITE):
                self._store_many(rows[start : start + _ROWS_PER_WRITE])

    def _store_many(self, rows: Sequence[SqlRow]) -> None:
        if len(rows) > 1:
            with suppress(OutboxError):  # Each row is then retried by itself.
                store_rows(self._store, self._runtime, rows)
                return
        for row in rows:
            self._store_one(row)

    def _store_one(self, row: SqlRow) -> None:
        try:
            self._store_or_set_aside(row)
        except (TransientError, ConfigurationError):  # The later rows would fail too.
            _log.exception(
                "the transaction has committed, but %s may be lost, with its later calls, signals and events",
                describe_row(row.payload),
            )
            raise
        except OutboxError:  # If this raised, Django would skip the transaction's other calls.
            _log.exception("the transaction has committed, but %s was not stored", describe_row(row.payload))

    def _store_or_set_aside(self, row: SqlRow) -> None:
        clock = self._runtime.clock
        deadline = clock.monotonic() + self._runtime.limits.gap_grace.total_seconds()
        try:
            retry_transient(clock, deadline, lambda: store_rows(self._store, self._runtime, [row]))
        except DefinitiveError as error:
            set_aside(self._store, self._runtime, row, error)
