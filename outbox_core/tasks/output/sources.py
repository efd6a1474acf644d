"""Find the stream that a task id stands for, and whether its call has ended."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import split_key
from outbox_core.engine.model.outcomes import UNSUCCESSFUL_OUTCOMES
from outbox_core.engine.model.states import State
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.tasks.output.streams import owner_of, stored_stream_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.tasks.output.model import OutputReads


class Wanted(NamedTuple):
    """The call that a reader has asked for. Without a `tenant_id`, the current tenant's call is preferred."""

    task_id: str
    tenant_id: str | None
    current_tenant_id: str


class Source(NamedTuple):
    """The stream of a call. Its `key` is "" if the output is erased."""

    key: str
    has_ended: bool


class Sources:
    """Reads the calls of many readers together, and the calls that their streams depend on."""

    def __init__(self, reads: OutputReads, wanted: Collection[Wanted]) -> None:
        self._reads = reads
        self._tasks: dict[str, dict[str, StoredEffect]] = defaultdict(dict)
        """By task id and tenant."""
        self._read_ids: set[str] = set()
        self._read(one.task_id for one in wanted)
        unknown = {one.task_id for one in wanted if not self._candidates(one)}
        self._merged = reads.merged(unknown) if unknown else {}
        self._read(self._resolved(one).task_id for one in wanted)
        found = [task for by_tenant in self._tasks.values() for task in by_tenant.values()]
        owner_ids = [_owner_id(key) for key in map(stored_stream_of, found) if key]
        found = self._read([*owner_ids, *_replacing_ids(found)])
        while found:
            found = self._read(_replacing_ids(found))

    def _read(self, task_ids: Iterable[str]) -> list[StoredEffect]:
        """Read and return the tasks that have not been read yet."""
        new_ids = set(task_ids) - self._read_ids
        self._read_ids |= new_ids
        tasks = list(self._reads.tasks(new_ids)) if new_ids else []
        for task in tasks:
            self._tasks[task.task_id][task.tenant_id] = task
        return tasks

    def _candidates(self, wanted: Wanted) -> list[StoredEffect]:
        by_tenant = self._tasks[wanted.task_id]
        if own := by_tenant.get(wanted.tenant_id or wanted.current_tenant_id):
            return [own]
        return [] if wanted.tenant_id else list(by_tenant.values())

    def _resolved(self, wanted: Wanted) -> Wanted:
        """Return the call that a merged one has become part of, or else the call itself."""
        if wanted.task_id not in self._merged:
            return wanted
        tenant_id, task_id = self._merged[wanted.task_id]
        is_other_tenant = wanted.tenant_id not in {None, tenant_id}
        return wanted if is_other_tenant else wanted._replace(task_id=task_id, tenant_id=tenant_id)

    def source(self, wanted: Wanted) -> Source:
        """Return a call's stream. Raises EffectNotFoundError, or InvalidInputError if the tenant is ambiguous."""
        tasks = self._candidates(wanted) or self._candidates(self._resolved(wanted))
        if not tasks:
            raise EffectNotFoundError(f"there is no task {wanted.task_id}; it may have expired")
        if len(tasks) > 1:
            raise InvalidInputError(f"several tenants have a task {wanted.task_id}; pass its tenant")
        (task,) = tasks
        key = stored_stream_of(task)
        owner = self._tasks[_owner_id(key)].get(task.tenant_id)
        if owner is None or stored_stream_of(owner) != key:
            return Source("", has_ended=True)
        has_ended = task.state in {State.DONE, State.FAILED} and not task.is_continued
        return Source(key, has_ended or self._has_failed(task, set()))

    def _has_failed(self, task: StoredEffect, seen: set[str]) -> bool:
        """Return whether a task, or the canvas that has replaced it, has ended without success."""
        seen.add(task.task_id)
        if not task.is_continued:
            return task.state == State.FAILED or (task.state == State.DONE and task.outcome in UNSUCCESSFUL_OUTCOMES)
        others = (self._tasks[task_id].get(task.tenant_id) for task_id in task.replaced_by if task_id not in seen)
        return any(self._has_failed(other, seen) for other in others if other)


def _owner_id(key: str) -> str:
    return split_key(owner_of(key))[-1]


def _replacing_ids(tasks: Iterable[StoredEffect]) -> list[str]:
    return [task_id for task in tasks if task.is_continued for task_id in task.replaced_by]
