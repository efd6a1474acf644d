"""Receive the writers' notifications. They only shorten the wait for the next poll (L17)."""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING

import psycopg

from outbox_core.common.ids import is_id
from outbox_core.errors import TransientError
from outbox_core.stores.postgres.database import quoted, translated

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.stores.postgres.database import Database

_RECONNECT_S = 1.0
_log = logging.getLogger("outbox.lifecycle")


class Listener:
    """One thread and one connection for all of a process's callbacks, while there are any."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._lock = threading.Lock()
        self._callbacks: list[Callable[[str | None], object]] = []
        self._running = False

    def watch(self, callback: Callable[[str | None], object]) -> Callable[[], None]:
        """Call back with the tenant of each commit, or None if some may have been missed. Return an undo function."""
        with self._lock:
            self._callbacks.append(callback)
            if not self._running:
                threading.Thread(target=self._run, name="outbox-listener", daemon=True).start()
                self._running = True
        return lambda: self._callbacks.remove(callback)

    def _run(self) -> None:
        reported = False
        while self._is_needed():
            try:
                with self._database.connect() as connection:
                    connection.execute(f"LISTEN {quoted(self._database.schema)}")
                    reported = False
                    self._call(None)
                    while self._callbacks:
                        received = {one.payload for one in connection.notifies(timeout=_RECONNECT_S, stop_after=1)}
                        for tenant_id in filter(is_id, received):
                            self._call(tenant_id)
            except (psycopg.Error, TransientError) as error:
                if not reported:
                    cause = translated(error) if isinstance(error, psycopg.Error) else error
                    _log.warning("notifications are unavailable, so consumers rely on polling: %s", cause)
                reported = True
                time.sleep(_RECONNECT_S)

    def _is_needed(self) -> bool:
        with self._lock:
            self._running = bool(self._callbacks)
            return self._running

    def _call(self, tenant_id: str | None) -> None:
        for callback in tuple(self._callbacks):
            try:
                callback(tenant_id)
            except Exception:  # noqa: BLE001 - the other callbacks still need this thread
                _log.exception("a notification callback failed")
