"""Erase the calls that hold the unread signals of ended tasks; see `engine/workflows/signal_lines.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import task_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.pages import pages_of
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import CANCELLED, DISCARDED, TransitionValues
from outbox_core.engine.model.states import CANCEL, DISCARD, UNFINISHED, State
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.transitions_codec import edge_filter, edge_update
from outbox_core.engine.workflows.signal_lines import delivery_prefix, line_of_entity
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY
from outbox_core.engine.workflows.store.lines_mongo import UNREAD_BY, decode_waiting
from outbox_core.tasks.store.ended import DONE, ERASE, SCAN_S, TaskCollections

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant

_PASSED_ON = "the signals that it has left wait for the entity's next call; let that read them, or cancel it"
_MOVING = "a worker is moving its signals; repeat the command"


class ErasingSignals(TaskCollections):
    """The method that erases the waiting and failed calls of signals. The done ones are erased with all own tasks."""

    def __init__(self, tenant: Tenant) -> None:
        super().__init__(tenant)
        self._entity = tenant.effects.entity

    def erase_signals(self, tasks: Sequence[StoredEffect]) -> tuple[list[str], dict[str, str]]:
        """Return the ids of the erased calls, and by their ids why some of the tasks cannot be erased yet.

        A signal that another call of the entity will read belongs to that call, and is never erased.
        """
        with translated(), pymongo.timeout(SCAN_S):
            owners, refused = self._by_prefix(tasks)
            tasks = [task for task in tasks if task.effect_id not in refused]
            for task in tasks:
                owners |= dict.fromkeys(self._in_entity_line(task), task.effect_id)
            owners |= self._failed(tasks)  # This is read last, because a worker may be refusing the waiting ones.
            ids = [call_id for call_id, owner in owners.items() if owner not in refused]
            for page in pages_of(ids, MAX_COMMAND_ROWS):
                for edge, outcome in ((CANCEL, CANCELLED), (DISCARD, DISCARDED)):
                    update = [*edge_update(edge, TransitionValues(outcome=outcome)), {"$set": ERASE}]
                    self._effects.update_many(edge_filter(edge, self._tenant, page), update, hint=BY_ID)
                running = {"_id": {"$in": list(page)}, "tenant_id": self._tenant, "erased": None}
                refused |= {owners[call["_id"]]: _MOVING for call in self._effects.find(running, ["_id"], hint=BY_ID)}
        return [call_id for call_id in ids if owners[call_id] not in refused], refused

    def _by_prefix(self, tasks: Sequence[StoredEffect]) -> tuple[dict[str, str], dict[str, str]]:
        """Return the task of each signal that was sent to an id or has left a window, and the tasks that must wait."""
        prefixes = {task_key(self._tenant, delivery_prefix(task.task_id)): task.effect_id for task in tasks}
        if not prefixes:
            return {}, {}
        length = len(next(iter(prefixes)))
        query = {"$or": list(map(prefix_range, prefixes)), "tenant_id": self._tenant, "state": {"$ne": DONE}}
        owners, refused = {}, {}
        for call in self._effects.find(query, ["bot_id", "state"], hint=BY_ID):
            owner = owners[call["_id"]] = prefixes[call["_id"][:length]]
            if call.get("bot_id") == SIGNAL_ENTITY and call.get("state") in UNFINISHED:
                refused[owner] = _PASSED_ON
        return owners, refused

    def _in_entity_line(self, task: StoredEffect) -> Iterator[str]:
        """Yield the ids of the signals to its signature that wait for a failed task, or for one that was cancelled."""
        if not (task.unique_key and (task.was_cancelled or task.state == State.FAILED)):
            return
        entity = self._entity(task.unique_key)
        is_present = bool(entity.call and entity.call.task_id == task.task_id and not task.undone_by)
        if not is_present and entity.last_id != task.task_id:
            return
        own = {"tenant_id": self._tenant, "ordering_key": line_of_entity(task.unique_key), "bot_id": SIGNAL_ENTITY}
        parts: dict[str, Any] = {"ordered": {"state": State.BLOCKED.value}, "key_held": {"key_held": True}}
        for index, terms in parts.items():
            for call in self._effects.find(own | terms, hint=index):
                if is_present or entity.refuses(decode_waiting(call)):
                    yield call["_id"]

    def _failed(self, tasks: Sequence[StoredEffect]) -> dict[str, str]:
        """Return the task of each refused signal that names one. That reads all failed signals of the tenant."""
        ids = {task.task_id: task.effect_id for task in tasks if task.unique_key or task.has_received}
        if not ids:
            return {}
        failed = {"state": State.FAILED.value, "kind": TASK, "bot_id": {"$in": [DELIVER, SIGNAL_ENTITY]}}
        query = {**failed, "tenant_id": self._tenant, UNREAD_BY: {"$in": list(ids)}}
        found = self._effects.find(query, [UNREAD_BY], hint="tasks_by_name")
        return {call["_id"]: ids[call[UNREAD_BY]] for call in found}
