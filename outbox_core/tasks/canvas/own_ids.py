"""Let a replacement that already has an id, from `freeze()` or `set(task_id=...)`, continue the replaced call.

Celery gives the replaced task's id only to a signature that has none. But the call's result, keys, signals, undos and
place in a chord all belong to that id, so a durable replacement takes it over in any case. Its own id then leads to the
call, as that of a merged call does. A broker message keeps its own id, and is followed by a task with the call's.
"""

from __future__ import annotations

import math
from functools import cache, partial, wraps
from typing import TYPE_CHECKING, Any

from celery.backends.base import DisabledBackend
from celery.canvas import Signature
from celery.utils.functional import maybe_list

from outbox_core.common.ids import as_id, require_event_id, task_bot_id, task_key
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.revocations import applies
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.tasks.canvas.plans import endings, id_in, options_of
from outbox_core.tasks.canvas.signatures import chord_mark
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import wrap_replace
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.revoking.stopping import revoke_tasks
from outbox_core.tasks.sending.postponed import own_queue
from outbox_core.tasks.sending.routing import is_stored_call
from outbox_core.tasks.sql.merged import COPY_RESULT, store_alias

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.claimed import ClaimedTask


@cache
def extend_replace() -> None:
    """Wrap Celery's `replace`. It behaves as before in an ordinary task, unless a stored chord waits for that task."""
    wrap_replace(_continuing_the_call)


def _continuing_the_call(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def replace(task: Any, sig: Any) -> Any:
        app, request = task.app, task.request
        attempt = current_attempt.get()
        run = attempt.run if attempt is not None and attempt.is_replacing else None
        parts = list(endings(sig)) if run or chord_mark(request.chord) else []
        if not parts or any(part.get("subtask_type") == "group" for part in parts):  # A group's id is no task's.
            return original(task, sig)
        last = parts[-1]
        own_id = id_in(options_of(last))
        if own_id in {"", as_id(request.id)}:
            return original(task, sig)
        if run is None or not is_stored_call(app, last):
            return original(task, sig | app.tasks["celery.accumulate"].s(index=0).set(queue=own_queue(app)))

        require_event_id(own_id, f"task {last['task']}: task_id")
        if not is_replaying():
            retry_transient(run.runtime.clock, math.inf, partial(_take_own_id, app.outbox.store, run, own_id))
        del last["options"]["task_id"]
        _copy_result(app.tasks.get(last["task"]) or task, request, own_id)
        return original(task, sig)

    return replace


def _take_own_id(store: Store, run: ClaimedTask, own_id: str) -> None:
    """Make an id lead to the running call, and revoke that call if the id has been revoked since it was made.

    A revocation is stored before it follows the alias, so one of the two sees the other.
    """
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    effect = run.effect
    store_alias(store.part(MongoResults), effect.tenant_id, own_id, effect.task_id)
    times = run.store.effects.revocation_times([task_key(effect.tenant_id, own_id)])
    if any(applies(revoked_at, effect.created_at) for revoked_at in times.values()):
        revoke_tasks(store, run.runtime, [effect.task_id], effect.tenant_id)


def _copy_result(task: Any, request: Any, own_id: str) -> None:
    """Have the call's result stored under `own_id` too, if the backend of the replacing `task` cannot follow an alias.

    As in Celery, the ids of earlier replacements get no result. A loop would otherwise collect links without end.
    """
    if isinstance(task.backend, OutboxBackend | DisabledBackend) or task.ignore_result:
        return
    args = (request.id, task_bot_id(task.name), own_id)
    copy = Signature(COPY_RESULT, args, app=task.app, immutable=True, queue=own_queue(task.app))
    for name in ("callbacks", "errbacks"):
        others = [link for link in maybe_list(request.get(name)) or () if link["task"] != COPY_RESULT]
        setattr(request, name, [*others, copy.clone()])
