"""Find the service that a call belongs to, if it was stored without a queue's name.

Every worker has the outbox's own tasks. Some of them use the app's broker, result backend or tasks, so they belong to
the service of the task for which they act.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_bot_id, task_key
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import ACCUMULATE, DISCARDED_CALL, FAIL_CANVAS, MAP, PUBLISH, STARMAP
from outbox_core.engine.model.workers import queue_of_service_with
from outbox_core.engine.store.workers import belongs_to_sender
from outbox_core.engine.workflows.ending import END_CANVAS, STORE_RESULT, STORE_REVOKED, WRITE_RESULT
from outbox_core.engine.workflows.places import Place, stored_place
from outbox_core.tasks.sql.merged import COPY_RESULT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.engine.model.effect import Effect, StoredCall
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.runtime import TaskRuntime

NEED_THEIR_APP = frozenset(
    {PUBLISH, FAIL_CANVAS, END_CANVAS, STORE_RESULT, STORE_REVOKED, WRITE_RESULT, COPY_RESULT, MAP, STARMAP, ACCUMULATE}
)
"""`outbox.chord_end` is not listed, because it finds its service itself, once it has decoded the chord's body."""


def queue_of_owner(store: Store, runtime: TaskRuntime, effect: Effect) -> str:
    """Return the default queue of the other service that must run an effect, or "". May raise TransientError."""
    if effect.queue.name or effect.default_queue == runtime.default_queue:
        return ""
    if effect.call is None or effect.name not in NEED_THEIR_APP:
        is_senders = belongs_to_sender(store.workers, effect.name, effect.default_queue, runtime.default_queue)
        return effect.default_queue if is_senders else ""
    others = [worker for worker in store.workers.recent() if worker.default_queue != runtime.default_queue]
    if not others:
        return ""
    if any(worker.default_queue == effect.default_queue for worker in others):
        return effect.default_queue
    own_names = {*runtime.tasks.keys(), *getattr(runtime.tasks, "ordinary", ())}
    for name in _related_names(store, effect, effect.call):
        is_here = name in own_names
        queue = queue_of_service_with(others, {name})
        if is_here != bool(queue):  # A task that both services have, or neither, tells nothing.
            return queue
    return ""


def _related_names(store: Store, effect: Effect, stored: StoredCall) -> Iterator[str]:
    """Yield the stored names of the tasks that an own task acts for. The most telling ones come first."""
    call = read_message(stored.message)
    place = stored_place(stored.place) or Place()
    task_id = place.after or place.parent or call.get("parent_id")
    name = ""
    with suppress(LookupError, TypeError, ValueError):  # The arguments may be large, or damaged.
        if effect.name == FAIL_CANVAS:
            task_id, name = call[DISCARDED_CALL][:2]
        elif effect.name == STORE_REVOKED:
            task_id, name = call["args"][0][:2]
        elif effect.name == END_CANVAS:
            (task_id,) = call["args"]
        elif effect.name == COPY_RESULT:
            task_id, name = call["args"][:2]
    if name:
        yield str(name)
    elif task_id:
        found = store.tenant(effect.tenant_id).effects.stored([task_key(effect.tenant_id, str(task_id))])
        yield from (task.name for task in found.values())
    yield from map(task_bot_id, place.publishes[1:])
    yield from _signature_names(call)


def _signature_names(call: Mapping[str, Any]) -> Iterator[str]:
    """Yield the stored names of the signatures anywhere in a call."""
    values: list[object] = [call]
    while values:
        value = values.pop()
        if isinstance(value, list):
            values += value
        elif isinstance(value, dict):
            values += value.values()
            if isinstance(value.get("task"), str) and "options" in value:
                yield task_bot_id(value["task"])
