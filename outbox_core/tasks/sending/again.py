"""Make a new call from a task that has succeeded. Its arguments are copied as stored, so the app is not needed."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.common.tags import entries_trace
from outbox_core.engine.model.call_messages import ENCODED, read_message
from outbox_core.engine.model.chunks import KEPT, LARGE, OUTLINED_ARGS
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import BACKFILL_RANK, OrderingKey
from outbox_core.engine.model.outcomes import DELIVERED
from outbox_core.tasks.display import PARAMETERS, WITHOUT_CANVAS
from outbox_core.tasks.headers import RESULTS_OF, context_headers

if TYPE_CHECKING:
    from outbox_core.engine.model.stored import StoredEffect

_ARGUMENTS = (LARGE, KEPT, OUTLINED_ARGS, ENCODED, PARAMETERS, "args", "kwargs", "argsrepr", "kwargsrepr")
"""An outline is recognized by its first field, LARGE."""

_OPTIONS = ("timelimit", "delivery_info", "ignore_result", "scheduled_for")


def why_not_again(effect: StoredEffect) -> str:
    """Return why a task cannot be called again, or "" if it can."""
    request = read_message(effect.message)
    if effect.outcome != DELIVERED or effect.is_erased or not request:
        return "only a task that has returned, and whose arguments are kept, can run again"
    if is_built_in(effect.name):
        return "it is one of the outbox's own tasks; call its workflow again"
    if RESULTS_OF in request:
        return "its first argument is kept by its chord; call the chord again"
    return ""


def copy_of_call(effect: StoredEffect, task_id: str) -> NewTask:
    """Return a call with the same arguments, queue, key, tags, context and origin, but no canvas, behind live work."""
    has_own_limit = effect.queue.task == effect.name
    origin = effect.origin
    return NewTask(
        tenant_id=effect.tenant_id,
        task_id=task_id,
        bot_id=effect.name,
        message=_message(effect),
        queue=str(effect.queue.of_version(effect.name, "")) if has_own_limit else effect.queue.name,
        default_queue=effect.default_queue,
        rank=BACKFILL_RANK,
        deadline=effect.deadline,
        key=OrderingKey(effect.ordering_key, effect.blocks_when_failed) if effect.ordering_key else None,
        # An operator has asked for this call, so it runs even if its subscription is gone.
        origin=origin._replace(dependent=False) if origin else None,
        copy_of=effect.first_call,
        trace=effect.cause_trace | entries_trace(effect.tag_entries),
    )


def _message(effect: StoredEffect) -> str:
    stored = dict(json.loads(effect.message))
    fields = {name: stored[name] for name in (*_ARGUMENTS, *_OPTIONS) if name in stored}
    fields |= context_headers({**stored, "id": effect.task_id})
    if LARGE in fields:
        kept = {*fields, "args"}  # An outline has them under another name.
        fields[LARGE] = [[field, key, chunk_ids] for field, key, chunk_ids in fields[LARGE] if field in kept]
    if ENCODED in fields:
        fields[WITHOUT_CANVAS] = True
    return json.dumps(fields, separators=(",", ":"))
