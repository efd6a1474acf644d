"""Wake the consumers and followers in an application's process when any process deletes or restores a card."""

from __future__ import annotations

import logging
import time
from contextlib import closing
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.listening import SharedListener
from outbox_core.engine.store.announcing import Announcing, Watched
from outbox_core.errors import AccessDeniedError, ConfigurationError, OutboxError

if TYPE_CHECKING:
    from pymongo.database import Database

_LONGEST_READ = timedelta(seconds=4)
_RETRY_S = 0.5
_REFUSED_RETRY_S = 30.0
_log = logging.getLogger("outbox.lifecycle")


class CardListener(SharedListener):
    """Reads a change stream. Its payloads are tenants."""

    def __init__(self, database: Database[dict[str, Any]], timeout: timedelta) -> None:
        super().__init__()
        self._announcing = Announcing(database, min(timeout, _LONGEST_READ))

    def _run(self) -> None:
        refused_until = 0.0
        while self._is_needed():
            try:
                if time.monotonic() >= refused_until:
                    self._receive()
            except (AccessDeniedError, ConfigurationError) as error:
                if not refused_until:
                    _log.warning("deletions cannot be watched, so they are found by polling: %s", error)
                refused_until = time.monotonic() + _REFUSED_RETRY_S
            except OutboxError as error:  # Polls report an outage.
                _log.debug("the change stream has ended: %s", error)
            if self._callbacks:
                time.sleep(_RETRY_S)

    def _receive(self) -> None:
        with closing(self._announcing.watch_tenants(Watched.LIFECYCLE)) as stream:
            next(stream)
            self._call(None)
            for inserts in stream:
                for tenant_id in {one.tenant_id for one in inserts}:
                    self._call(tenant_id)
                if not self._callbacks:
                    return
