"""Find the stream that a task id stands for, and whether more can be written to it.

That can depend on other tasks. The later tasks of chains and chords, which are not stored yet, may still run. The tasks
that a failed or stopped call has started may still write to its stream.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from outbox_core.common.ids import split_key
from outbox_core.engine.model.states import State
from outbox_core.engine.model.streams import stored_stream_of
from outbox_core.engine.run.running import tenants_to_search
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.tasks.output.model import Progress, progress_of
from outbox_core.tasks.output.streams import owner_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.tasks.output.store.pages import MongoOutputReads

_T = TypeVar("_T")

_Call = tuple[str, str]
"""A task id and its tenant."""


class Wanted(NamedTuple):
    """The call that a reader has asked for. Without a `tenant_id`, the current tenant's call is preferred."""

    task_id: str
    tenant_id: str | None
    current_tenant_id: str

    @property
    def searched(self) -> tuple[str | None, ...]:
        """The tenants in which to look for the call, in order. None stands for all tenants."""
        return tenants_to_search(self.task_id, self.tenant_id, self.current_tenant_id)


class Source(NamedTuple):
    """The stream of a call. Its `key` is "" if the output is erased, or the call is a later task of a canvas."""

    key: str
    has_ended: bool


class Sources:
    """Reads the calls of many readers together, and the calls that their streams depend on."""

    def __init__(self, reads: MongoOutputReads, wanted: Collection[Wanted]) -> None:
        self._reads = reads
        self._tasks: dict[str, dict[str, StoredEffect]] = defaultdict(dict)
        """By task id and tenant."""
        self._read_ids: set[str] = set()
        self._read(one.task_id for one in wanted)
        unknown = {one.task_id for one in wanted if not self._candidates(one)}
        self._merged = reads.merged(unknown) if unknown else {}
        self._read(self._resolved(one).task_id for one in wanted)
        unstored = unknown - self._merged.keys()
        self._planned = read_planned(reads, unstored) if unstored else {}
        # The end of its predecessor may have stored a task since the first read, even as an error link.
        overdue = {one for one, by_tenant in self._planned.items() if set(by_tenant.values()) != {Progress.UNFINISHED}}
        self._read_ids -= overdue
        self._read(overdue)
        found = [task for by_tenant in self._tasks.values() for task in by_tenant.values()]
        owner_ids = [_owner_id(key) for key in map(stored_stream_of, found) if key]
        found = self._read([*owner_ids, *_replacing_ids(found)])
        while found:
            found = self._read(_replacing_ids(found))
        tasks = [task for one in wanted for task in self._tasks_for(one)]
        self._with_writers = with_writers(reads, [task for task in tasks if self._has_failed(task, set())])

    def _read(self, task_ids: Iterable[str]) -> list[StoredEffect]:
        """Read and return the tasks that have not been read yet."""
        new_ids = set(task_ids) - self._read_ids
        self._read_ids |= new_ids
        tasks = list(self._reads.tasks(new_ids)) if new_ids else []
        for task in tasks:
            self._tasks[task.task_id][task.tenant_id] = task
        return tasks

    def _candidates(self, wanted: Wanted) -> list[StoredEffect]:
        return _of_tenant(self._tasks[wanted.task_id], wanted)

    def _tasks_for(self, wanted: Wanted) -> list[StoredEffect]:
        return self._candidates(wanted) or self._candidates(self._resolved(wanted))

    def _resolved(self, wanted: Wanted) -> Wanted:
        """Return the call that a merged one has become part of, or else the call itself."""
        if wanted.task_id not in self._merged:
            return wanted
        tenant_id, task_id = self._merged[wanted.task_id]
        is_other_tenant = {None, tenant_id}.isdisjoint(wanted.searched)
        return wanted if is_other_tenant else wanted._replace(task_id=task_id, tenant_id=tenant_id)

    def source(self, wanted: Wanted) -> Source:
        """Return a call's stream. Raises EffectNotFoundError, or InvalidInputError if the tenant is ambiguous."""
        tasks = self._tasks_for(wanted)
        if not tasks:
            return self._planned_source(wanted)
        task = _only(tasks, wanted)
        key = stored_stream_of(task)
        owner = self._tasks[_owner_id(key)].get(task.tenant_id)
        if owner is None or stored_stream_of(owner) != key:
            return Source("", has_ended=True)
        if self._has_failed(task, set()):
            return Source(key, has_ended=task.effect_id not in self._with_writers)
        return Source(key, has_ended=task.state == State.DONE and not task.is_continued)

    def _planned_source(self, wanted: Wanted) -> Source:
        """Return the empty stream of a task that is not stored. It has ended if the task's canvas has failed."""
        progress = _only(_of_tenant(self._planned.get(wanted.task_id, {}), wanted), wanted)
        if progress is Progress.SUCCEEDED:
            raise EffectNotFoundError(
                f"there is no task {wanted.task_id}, and no durable task before it in its canvas is unfinished; "
                "if it follows an ordinary task, make that durable, or read again when it has ended"
            )
        return Source("", has_ended=progress is Progress.FAILED)

    def _has_failed(self, task: StoredEffect, seen: set[str]) -> bool:
        """Return whether a task, or the canvas that has replaced it, has ended without success."""
        seen.add(task.task_id)
        if not task.is_continued:
            return task.has_failed
        others = (self._tasks[task_id].get(task.tenant_id) for task_id in task.replaced_by if task_id not in seen)
        return any(self._has_failed(other, seen) for other in others if other)


def _of_tenant(by_tenant: Mapping[str, _T], wanted: Wanted) -> list[_T]:
    """Return the entries of the tenants that the reader may mean."""
    tenant_id = wanted.tenant_id or wanted.current_tenant_id
    if tenant_id in by_tenant:
        return [by_tenant[tenant_id]]
    searched = wanted.searched
    return [entry for owner, entry in by_tenant.items() if owner in searched or None in searched]


def _only(candidates: list[_T], wanted: Wanted) -> _T:
    if not candidates:
        raise EffectNotFoundError(f"there is no task {wanted.task_id}; it may have expired, or be an ordinary task")
    if len(candidates) > 1:
        raise InvalidInputError(f"several tenants have a task {wanted.task_id}; pass its tenant")
    return candidates[0]


def _owner_id(key: str) -> str:
    return split_key(owner_of(key))[-1]


def _replacing_ids(tasks: Iterable[StoredEffect]) -> list[str]:
    return [task_id for task in tasks if task.is_continued for task_id in task.replaced_by]


def read_planned(reads: MongoOutputReads, task_ids: set[str]) -> Mapping[str, Mapping[str, Progress]]:
    """Return the progress of what precedes each task that a canvas plans, by task id and tenant."""
    plans = [(task_id, plan) for plan in reads.plans(task_ids) for task_id in task_ids.intersection(plan.later)]
    progress: dict[_Call, Progress] = {}
    for task_id, plan in plans:
        _note(progress, (task_id, plan.tenant_id), plan.progress)

    # Only the first step of a long chain lists all the later ones, so the steps in between may have to be read.
    followers: dict[_Call, set[str]] = defaultdict(set)
    for task_id, plan in plans:
        if progress[task_id, plan.tenant_id] is Progress.SUCCEEDED:
            for earlier_id in plan.later[: plan.later.index(task_id)]:
                followers[earlier_id, plan.tenant_id].add(task_id)
    earlier_ids = {earlier_id for earlier_id, _ in followers}
    for task in reads.tasks(earlier_ids) if earlier_ids else ():
        for task_id in followers[task.task_id, task.tenant_id]:
            _note(progress, (task_id, task.tenant_id), progress_of(task))

    planned: dict[str, dict[str, Progress]] = defaultdict(dict)
    for (task_id, tenant_id), found in progress.items():
        planned[task_id][tenant_id] = found
    return planned


def _note(progress: dict[_Call, Progress], call: _Call, found: Progress) -> None:
    progress[call] = max(found, progress.get(call, found))


def with_writers(reads: MongoOutputReads, calls: Collection[StoredEffect]) -> set[str]:
    """Return the effect ids of the calls below which a task may still write. Each level of tasks takes one command."""
    streams = {call.effect_id: stored_stream_of(call) for call in calls}
    found: set[str] = set()
    seen: set[tuple[str, str]] = set()
    level = {(call.task_id, call.effect_id) for call in calls}
    while level:
        seen |= level
        tasks = defaultdict(list)
        for task in reads.callers({task_id for task_id, _ in level}):
            tasks[task.task_id, stored_stream_of(task)].append(task)
        below = [(task, call_id) for task_id, call_id in level for task in tasks[task_id, streams[call_id]]]
        found |= {call_id for task, call_id in below if _may_write(task)}
        level = {(one, call_id) for task, call_id in below if call_id not in found for one in task.started_ids} - seen
    return found


def _may_write(task: StoredEffect) -> bool:
    """A revoked task that waits will only be dropped, and its undos have their own streams."""
    return task.state == State.CLAIMED or (task.is_unfinished and not task.is_revoked)
