"""Choose the call of an entity that gets a signal, and start one if necessary.

An entity is the call of a unique task that a signature stands for. A new call is stored together with its first signal,
so it cannot end before that has arrived.

A signal's id belongs to one call, but a repeated signal can come after that call has ended. So a stored value, the
signal's route, names the call before the signal is written to it, and all senders of that signal follow it. A route
changes only if its call has ended without reading the signal, or was merged into another.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.keys.unique import unique_of
from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.sending.unique import expect_merge

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Store
    from outbox_core.engine.workflows.steps import Signal
    from outbox_core.tasks.runtime import TaskRuntime


@dataclass
class _Started:
    """Learns which task a call was merged into, as an AsyncResult does."""

    id: str


def route_key(tenant_id: str, unique_key: str, signal_id: str) -> str:
    """Return the key of a signal's route."""
    return f"outbox-route-{sha256(join_key(tenant_id, unique_key, signal_id).encode()).hexdigest()}"


def reroute(store: Store, call: NewTask, signal_id: str, old_id: str, new_id: str) -> str:
    """Store a route if it is missing or leads to `old_id`, and return the task to which it then leads."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    key = route_key(call.tenant_id, unique_of(call).key, signal_id)
    return store.part(MongoResults).swap({key: old_id}, new_id, DONE_TTL)[key]


def choose_call(
    store: Store, runtime: TaskRuntime, call: NewTask, signal: Signal, running_id: str, *, may_repeat: bool
) -> tuple[str, bool]:
    """Return the id of the call that gets a signal, and whether that has just been stored with the signal.

    `running_id` is the entity's call, or "" if it has none. A signal with a new, random id needs no route.
    """
    effects = store.tenant(call.tenant_id).effects

    def routed(old_id: str, new_id: str) -> str:
        return reroute(store, call, signal.signal_id, old_id, new_id) if may_repeat else new_id

    wanted_id = running_id or call.task_id
    task_id = routed("", wanted_id)
    is_stored = bool(running_id)
    while task_id != wanted_id:
        earlier = effects.recipient(task_id, signal_id=signal.signal_id)
        if earlier is None or earlier.holds_signal or not earlier.has_ended:
            is_stored = earlier is not None
            break
        task_id = routed(task_id, wanted_id)
    if is_stored:
        return task_id, False
    # Each sender of this signal stores the call under the same id, so the store knows a repetition.
    started = _Started(task_id)
    new = replace(call, task_id=task_id, signal=signal, may_exist=True)
    duplicates = enqueue_tasks(store, runtime, [expect_merge(started, new)])
    if started.id != task_id:
        return routed(task_id, started.id), False
    return task_id, duplicates is not None and not duplicates
