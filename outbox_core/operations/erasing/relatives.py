"""Find the tasks that may have received a task's data, and those from which it came.

Only the first task of a workflow is indexed. So the ids of a workflow are read once, and followed in memory.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.workflows.places import Place, root_key, stored_place
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.tasks.again import with_copies
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.store.workflows import MongoWorkflows

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

_TASK_FIELDS = ("tenant_id", "event_id", "place", "members")
_CHORD_FIELDS = ("tenant_id", "chord_id", "place")
_IDS_PER_READ = 1_000
_ALL = 0


class Relatives:
    """The part of the stored workflows that has been read. Chords and batches have keys like those of tasks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._later: dict[str, set[str]] = defaultdict(set)
        self._earlier: dict[str, set[str]] = defaultdict(set)
        self._roots: set[str] = set()
        self._chords: set[str] = set()
        self._by_root: dict[str, dict[str, str]] = defaultdict(dict)
        """For each workflow, the caller of each task that has one."""
        self.member_places: dict[str, Place] = {}
        """The place of each member's chord. A member that stores none can be found only while its chord is stored."""

    def later(self, tasks: Sequence[StoredEffect], seen: set[str]) -> list[StoredEffect]:
        """Return the tasks that these have called, were followed or replaced by, or were copied to, and so on.

        Keys in `seen` are not followed again. The new ones are added.
        """
        return self._follow(self._later, tasks, seen)

    def earlier(self, tasks: Sequence[StoredEffect], seen: set[str]) -> list[StoredEffect]:
        """Like `later`, in the other direction."""
        return self._follow(self._earlier, [task for task in tasks if _may_have_earlier(task)], seen)

    def untraced(self, tasks: Sequence[StoredEffect]) -> list[StoredEffect]:
        """Return, once, the tasks of the same workflows whose callers are unknown: they expired, or were ordinary."""
        keys = []
        for task in tasks:
            place = task.place or self.member_places.get(task.effect_id) or Place()
            root = task_key(task.tenant_id, place.root)
            callers = self._by_root.pop(root, {})
            keys += [key for key, caller in callers.items() if caller != root and caller not in self._earlier]
        return self._stored(keys)

    def _stored(self, keys: Sequence[str]) -> list[StoredEffect]:
        return [
            task for page in pages_of(keys, _IDS_PER_READ) for task in self._store.part(MongoEventSearch).tasks(page)
        ]

    def _follow(
        self, edges: Mapping[str, set[str]], tasks: Sequence[StoredEffect], seen: set[str]
    ) -> list[StoredEffect]:
        found: list[StoredEffect] = []
        while tasks:
            for tenant_id, own in by_tenant(tasks).items():
                for page in pages_of(own, _IDS_PER_READ):
                    self._read_around(tenant_id, page)
            keys = _reachable(edges, [task.effect_id for task in tasks], seen)
            tasks = self._stored(keys)
            found += tasks
        return found

    def _read_around(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> None:
        root_ids: set[str] = set()
        chord_ids: set[str] = set()
        for task in tasks:
            self._add_task(task, tenant_id)
            place = task.place or Place()
            own_chords = [member.chord_id for member in task.members]
            chord_ids.update(own_chords, [place.after])
            root_ids.update(own_chords, batch_ids(task), [task.task_id, place.root])
            root_ids.add(stored_text(read_message(task.message), "root_id"))
            for later_id in (*task.replaced_by, *task.first_replaced_by, *batch_ids(task)):
                self._link(task.call_key, task_key(tenant_id, later_id))
            self._link(task_key(tenant_id, task.first_call.task_id), task.call_key)
        if unread := _unread(tenant_id, chord_ids, self._chords):
            for chord in self._store.part(MongoWorkflows).chords(tenant_id, unread, _CHORD_FIELDS):
                root_ids.add(self._add_chord(chord, tenant_id).root)
        self._read_workflows(tenant_id, _unread(tenant_id, root_ids, self._roots))
        self._read_copies(tenant_id, tasks)

    def _read_workflows(self, tenant_id: str, root_ids: Sequence[str]) -> None:
        if not root_ids:
            return
        workflows = self._store.part(MongoWorkflows)
        keys = list(map(root_key, root_ids))
        tasks = workflows.related_tasks(None, keys, _TASK_FIELDS, _ALL)
        chords = workflows.related_chords(None, keys, _CHORD_FIELDS, _ALL)
        places = [self._add_task(task, tenant_id) for task in tasks]
        for task, place in zip(tasks, places, strict=True):
            if caller := place.parent or place.after:
                self._by_root[task_key(tenant_id, place.root)][task.call_key] = task_key(tenant_id, caller)
        places += [self._add_chord(chord, tenant_id) for chord in chords]
        # Most tasks have no workflow, and are not remembered.
        self._roots.update(task_key(tenant_id, one) for one in {place.root for place in places}.intersection(root_ids))

    def _read_copies(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> None:
        keys = {task.effect_id for task in tasks}
        copies = with_copies(self._store.tenant(tenant_id), keys) - keys
        by_first_call = defaultdict(list)
        for task in tasks:
            by_first_call[task.first_call.task_id].append(task.effect_id)
        for copy in self._store.part(MongoEventSearch).tasks(copies):
            for key in by_first_call[copy.first_call.task_id]:
                self._link(key, copy.effect_id)

    def _add_task(self, task: StoredEffect, callers_tenant: str) -> Place:
        place = task.place or Place()
        for caller in self._callers(place, task.tenant_id, callers_tenant):
            self._link(caller, task.call_key)
        for later_id in (*place.publishes[:1], *place.ordinary, *(member.chord_id for member in task.members)):
            self._link(task.call_key, task_key(task.tenant_id, later_id))
        return place

    def _add_chord(self, chord: Mapping[str, Any], callers_tenant: str) -> Place:
        tenant_id = stored_text(chord, "tenant_id")
        chord_id = stored_text(chord, "chord_id")
        chord_key = task_key(tenant_id, chord_id)
        place = stored_place(chord.get("place")) or Place()
        self._chords.add(chord_key)
        callers = self._callers(place, tenant_id, callers_tenant)
        for member_id in self._store.part(MongoEventSearch).members(tenant_id, [chord_id]):
            member = task_key(tenant_id, member_id)
            self.member_places[member] = Place(place.root, place.parent, place.after)
            self._link(member, chord_key)
            for caller in callers:
                self._link(caller, member)
        return place

    def _callers(self, place: Place, tenant_id: str, callers_tenant: str) -> list[str]:
        """A task can call one of another tenant. But if that tenant has the same id, it means its own task."""
        ids = [one for one in (place.root, place.parent, place.after) if one]
        keys = [task_key(tenant_id, one) for one in ids]
        if tenant_id == callers_tenant:
            return keys
        own = {task.task_id for task in self._store.part(MongoEventSearch).tasks(keys)}
        return [*keys, *(task_key(callers_tenant, one) for one in ids if one not in own)]

    def _link(self, earlier: str, later: str) -> None:
        if earlier != later:
            self._later[earlier].add(later)
            self._earlier[later].add(earlier)


def batch_ids(effect: StoredEffect) -> list[str]:
    """Return the ids of the claims in which an effect may have run as part of a batch."""
    if not effect.batch_size:
        return []
    return list(filter(None, [effect.claim_id, *(entry.claim_id for entry in effect.history)]))


def _may_have_earlier(task: StoredEffect) -> bool:
    return bool(task.place or task.members) or task.first_call.task_id != task.task_id


def _unread(tenant_id: str, ids: Iterable[str], read: set[str]) -> list[str]:
    return sorted(one for one in ids if one and task_key(tenant_id, one) not in read)


def _reachable(edges: Mapping[str, set[str]], keys: Sequence[str], seen: set[str]) -> list[str]:
    found: list[str] = []
    while keys := sorted({other for key in keys for other in edges.get(key, ())} - seen):
        seen.update(keys)
        found += keys
    return found
