"""Find the tasks that a stored canvas will call later, and keep their revocations until it has."""

from __future__ import annotations

import json
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key
from outbox_core.engine.model.chunks import joined, listed_chunks
from outbox_core.engine.model.states import State
from outbox_core.tasks.canvas.batches import held_calls

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

_REVIEW_PAGE = 10_000


def members_held_by(store: Store, holder: StoredEffect) -> list[NewTask]:
    """Return the calls in a call of STORE_CALLS. If they cannot be read, no worker can store them either."""
    try:
        outline = json.loads(holder.message)
        texts = store.tenant(holder.tenant_id).effects.chunks(listed_chunks(outline))
        return held_calls(joined(outline, texts, json.loads)["args"][0], timedelta(0))
    except (KeyError, ValueError):
        return []


def held_members(store: Store) -> Iterator[NewTask]:
    """Yield the members of wide groups that no worker has stored yet."""
    from outbox_core.tasks.store.unreached import MongoUnreached  # noqa: PLC0415

    for holder in store.part(MongoUnreached).holders():
        yield from members_held_by(store, holder)


def still_to_come(store: Store, task_ids: Collection[str]) -> set[str]:
    """Return the ids that a canvas may still call, if necessary after an operator's retry."""
    from outbox_core.tasks.store.unreached import MongoUnreached  # noqa: PLC0415

    held = {one for call in held_members(store) for one in (call.task_id, *(call.place.later if call.place else ()))}
    return held.intersection(task_ids) | {task_id for task_id, _ in store.part(MongoUnreached).planned(task_ids)}


def review_revocations(store: Store) -> None:
    """End the lasting revocations whose tasks can neither be called by a canvas nor be retried."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415
    from outbox_core.tasks.store.unreached import MongoUnreached  # noqa: PLC0415

    keys = {key: split_key(key)[-1] for key in store.part(MongoUnreached).due_revocations(_REVIEW_PAGE)}
    if not keys:
        return
    task_ids = list(set(keys.values()))
    needed = still_to_come(store, task_ids)
    needed.update(task.task_id for task in store.part(MongoResults).tasks(task_ids) if task.state == State.FAILED)
    kept = [key for key, task_id in keys.items() if task_id in needed]
    store.part(MongoUnreached).review_revocations(kept, [key for key, task_id in keys.items() if task_id not in needed])
