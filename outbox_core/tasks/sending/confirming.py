"""Find out, when a result is read, whether its call was dropped.

A call in a SQL transaction, or a later task of a canvas, is stored by a worker, so its sender does not see the write.
Its result compares it with the stored call instead, when the backend first has a state for its id.
"""

from __future__ import annotations

import math
import time
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from celery import states
from celery.exceptions import TimeoutError as ResultTimeoutError

from outbox_core.common.check_catalogue import Check
from outbox_core.common.times import real_monotonic
from outbox_core.engine.model.call_messages import read_message
from outbox_core.tasks.display import PARAMETERS
from outbox_core.tasks.sending.reused import is_other_call
from outbox_core.tasks.sending.watches import Watch, dropped_error, failure_of, watch_of
from outbox_core.tasks.serialization import encode_call

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect

_POLL_S = 0.1


def confirmed(result: Any, meta: Any) -> Any:
    """Return the state that a backend has for a result's id, unless it is that of another call. May read MongoDB."""
    watched = watch_of(result)
    if watched.call and meta and meta["status"] != states.PENDING and (stored := _rival(result)):
        while _takes_input(watched) and not result.parent.ready():
            if watched.waits_until is None:
                return {"task_id": result.id, "status": states.PENDING, "result": None}
            if real_monotonic() >= watched.waits_until:
                raise ResultTimeoutError("The operation timed out.")
            time.sleep(_POLL_S)
        is_dropped = _differs(result, watched.call, stored)
        result.outbox_watch = Watch(error=dropped_error(watched.call) if is_dropped else "")
    return failure_of(result) if watch_of(result).error else meta


@contextmanager
def waiting_for(results: Iterable[Any], timeout: float | None) -> Iterator[None]:
    """Let `confirmed` wait for the result that completes the arguments of a later task. Celery does not ask again."""
    watches = list(filter(_takes_input, map(watch_of, results)))
    for watched in watches:
        watched.waits_until = real_monotonic() + (math.inf if timeout is None else timeout)
    try:
        yield
    finally:
        for watched in watches:
            watched.waits_until = None


def _takes_input(watched: Watch) -> bool:
    return watched.later is not None and not watched.later.get("immutable")


def _rival(result: Any) -> StoredEffect | None:
    """Return the stored call with a result's id, unless that is certainly its own or must not be compared."""
    watched, outbox = watch_of(result), result.app.outbox
    call = watched.call
    has_store = outbox._has_store  # noqa: SLF001 - it is not for applications
    if call is None or not has_store or outbox.runtime.checks.allows(Check.DUPLICATE_DIFFERS, call.bot_id):
        return None
    for stored in outbox.tenant(call.tenant_id).effects.relatives([call.task_id], with_message=True):
        if watched.later is None or read_message(stored.message).get("root_id") not in watched.roots:
            return stored  # type: ignore[no-any-return]
        result.outbox_watch = Watch()
    return None


def _differs(result: Any, call: NewTask, stored: StoredEffect) -> bool:
    """Compare a result's call with the stored one. A later task first gets the arguments that its canvas gives it."""
    watched, outbox = watch_of(result), result.app.outbox
    if watched.later is not None:
        task = result.app.tasks.get(watched.later["task"])
        args = list(watched.later["args"])
        if _takes_input(watched):
            if not result.parent.successful():
                return True
            args.insert(0, result.parent.get(disable_sync_subtasks=False))
        parameters = getattr(task, "outbox_parameters", ())[: len(args)]
        fields = {"args": args, "kwargs": watched.later["kwargs"], PARAMETERS: parameters}
        serializer = watched.later["options"].get("serializer") or getattr(task, "serializer", "json")
        message, chunks = encode_call(fields, serializer, outbox.runtime.limits, call.tenant_id)
        call = replace(call, message=message, chunks=chunks)
    return is_other_call(outbox.store, call, stored, outbox.tasks.decode)
