"""The sweep's work for limits: delete the documents of idle keys, and free the parked calls that have no line."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.engine.limits.store.limiters_mongo import IDLE_PAGE
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store

_log = logging.getLogger("outbox.dispatcher")


def sweep_limits(store: Store, runtime: EngineRuntime, queues: Iterable[str]) -> None:
    """Work for about SLICE_TIME. `queues` are the stored queues with due effects. May raise TransientError."""
    for queue in map(StoredQueue.parse, queues):
        if queue.is_parked:
            _free_stranded(store, runtime, str(queue.unparked))
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    try:
        while store.limiters.delete_idle() >= IDLE_PAGE and runtime.clock.monotonic() < deadline:
            pass
    except AccessDeniedError as error:
        text = "the limiters of idle keys are not deleted; run `outbox schema --roles`"
        if runtime.log_throttle.is_time(text, runtime.clock.monotonic()):
            _log.warning("%s: %s", text, error)


def _free_stranded(store: Store, runtime: EngineRuntime, queue: str) -> None:
    """Free the parked calls that no line would wake, as after a restore."""
    if not StoredQueue.parse(queue).key:  # Revoked calls that have lost their queue's key, but are still parked.
        store.lines.unpark(queue)
        return
    store.lines.wake_oldest(queue)
    backlog = runtime.backlogs[queue]
    lacking, backlog.checked_to = store.lines.missing(queue, backlog.checked_to)
    if lacking:
        now = store.maintenance.estimated_now()
        store.lines.change(queue, "", [], dict.fromkeys(lacking, now))
