"""Forget the results of tasks in backends such as Redis.

This process does so if its app has the backend that the task's workers report. Otherwise, or if the backend fails, it
stores a call of `outbox.forget_results` for those workers. Either happens before the task is erased, so after a crash
the same command finds the task again.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import is_built_in, is_event_id, task_key
from outbox_core.common.payload import stored_ids
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import ACCUMULATE, PUBLISH, NewTask
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.remains import MAX_LISTED
from outbox_core.engine.workflows.ending import FORGET_RESULTS, WRITE_RESULT
from outbox_core.engine.workflows.places import root_key
from outbox_core.engine.workflows.steps import plain_message
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.reading import first_tasks
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.tasks.display import one_line
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.sql.merged import copies_key
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

UNWRITTEN = f"results still wait for Redis; try again when the calls of {WRITE_RESULT} have succeeded, or cancel those"

_log = logging.getLogger("outbox.results")
_IDS_PER_CALL = 100
_PATIENCE_S = 10.0
_POLL_S = 0.2
_BEFORE_EVERY_PRIORITY = -256
_FIELDS = ("tenant_id", "event_id", "bot_id", "members", "place", "related")
_ALL = 0
_SHARED_ID = "a task of another tenant has the same id; AsyncResult(id).forget() removes the result of both"


class _Target(NamedTuple):
    backend: str
    """The backend's digest, or "" for whichever backends the app has."""
    queue: str
    is_local: bool


class ResultEraser:
    """Forgets results for one command. Every method may raise TransientError."""

    def __init__(self, store: Store, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._failed_backends: set[str] = set()
        self._shared_ids: set[str] = set()
        self.has_asked_workers = False

    @cached_property
    def _workers(self) -> Sequence[Worker]:
        return self._store.workers.all()

    @cached_property
    def _own_backends(self) -> Sequence[str]:
        return getattr(self._runtime.tasks, "backends", ())

    def has_unwritten(self, tenant_id: str) -> bool:
        """Return whether a result could still reach Redis after it has been forgotten."""
        return bool(self._open_calls(WRITE_RESULT, tenant_id, 1))

    def forget(self, tenant_id: str, tasks: Sequence[StoredEffect], *, with_ordinary: bool = False) -> None:
        """Forget the results of tasks and their copies, and optionally those of their workflows' ordinary tasks."""
        by_route = defaultdict(list)
        for task in tasks:
            if not is_built_in(task.name) or task.name in {ACCUMULATE, PUBLISH}:
                by_route[task.name, task.queue.name or task.default_queue].append(task)
        by_target: dict[_Target, list[StoredEffect]] = defaultdict(list)
        for (name, queue), routed in by_route.items():
            for target in self._targets(name, queue):
                by_target[target] += routed
        for target, own in by_target.items():
            ids = self._result_ids(tenant_id, own)
            if with_ordinary:
                ids.update(task_id for task in own for task_id in ordinary_ids(task))
            unshared = sorted(self._without_shared(tenant_id, ids))
            for start in range(0, len(unshared), _IDS_PER_CALL):
                self._forget(tenant_id, target, unshared[start : start + _IDS_PER_CALL])

    def _targets(self, name: str, queue: str) -> set[_Target]:
        """Return the backends that may have the results of a task's calls in a queue."""
        workers = _likely_workers(self._workers, name, queue)
        if not workers:
            has_task = bool(self._runtime.service.app) and self._runtime.tasks.get(name) is not None
            return {_Target("", queue, is_local=has_task)}
        targets = {}
        for worker in workers:
            consumed = queue or worker.default_queue
            if worker.queues and consumed not in worker.queues:
                consumed = worker.queues[0]
            for backend in worker.backends:
                targets[backend] = _Target(backend, consumed, is_local=backend in self._own_backends)
        return set(targets.values())

    def _forget(self, tenant_id: str, target: _Target, task_ids: Sequence[str]) -> None:
        if target.is_local and target.backend not in self._failed_backends:
            try:
                self._runtime.tasks.forget_results(target.backend, task_ids)  # type: ignore[attr-defined]
            except catchable() as error:  # Each backend has its own errors.
                _log.warning("workers will forget the results, because the backend failed: %s", one_line(repr(error)))
                self._failed_backends.add(target.backend)
            else:
                return
        call = NewTask(
            tenant_id=tenant_id,
            task_id=self._runtime.entropy.token(),
            bot_id=FORGET_RESULTS,
            message=plain_message(target.backend, *task_ids),
            queue=target.queue,
            rank=_BEFORE_EVERY_PRIORITY,
        )
        self._store.tenant(tenant_id).effects.enqueue([call])
        hint_queue(self._runtime.hints, tenant_id, target.queue)
        self.has_asked_workers = True

    def _result_ids(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> set[str]:
        ids = {task.task_id for task in tasks}
        for copying in self._related(tenant_id, [copies_key(task_id) for task_id in ids]):
            ids.update(ordinary_ids(copying))
        failed = [task for task in tasks if task.has_failed]
        return ids | self._accumulators(tenant_id, tasks) | self._copies_of_failures(tenant_id, failed)

    def _accumulators(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> set[str]:
        """A task that has replaced itself with a group has its members' results."""
        ids: set[str] = set()
        while tasks:
            keys = {root_key(one.chord_id) for task in tasks for one in task.members if one.task_id == task.task_id}
            tasks = [one for one in self._related(tenant_id, keys) if one.name == ACCUMULATE and one.task_id not in ids]
            ids.update(task.task_id for task in tasks)
        return ids

    def _copies_of_failures(self, tenant_id: str, failed: Sequence[StoredEffect]) -> set[str]:
        """A failure is also the result of the steps that never ran. Only a chain's first step lists them all."""
        if not failed:
            return set()
        workflows = self._store.part(MongoWorkflows)
        failed_ids = [task.task_id for task in failed]
        chord_ids = [member.chord_id for task in failed for member in task.members]
        chords = workflows.related_chords(tenant_id, [*failed_ids, *chord_ids], ["related"], _ALL)
        keys = {key for chord in chords for key in stored_ids(chord.get("related"))}
        keys.update(key for task in (*failed, *self._related(tenant_id, failed_ids)) for key in task.related)
        ids = set(filter(is_event_id, keys))
        stored = self._store.part(MongoEventSearch).tasks([task_key(tenant_id, task_id) for task_id in ids])
        return ids - {task.task_id for task in stored if not task.replaced_by}

    def _related(self, tenant_id: str, keys: Collection[str]) -> Sequence[StoredEffect]:
        return self._store.part(MongoWorkflows).related_tasks(tenant_id, list(keys), _FIELDS, _ALL) if keys else ()

    def _without_shared(self, tenant_id: str, ids: set[str]) -> set[str]:
        """These backends have one result for each id, which may be that of another tenant's task."""
        found = self._store.part(MongoWorkflows).tasks(None, list(ids), ["tenant_id", "event_id", "erased"])
        shared = {task.task_id for task in found if task.tenant_id != tenant_id and not task.is_erased}
        self._shared_ids = (self._shared_ids - ids) | shared
        return ids - shared

    def await_workers(self, tenant_id: str | None = None) -> None:
        """Wait for the calls that forget results, for as long as workers make progress with them."""
        clock = self._runtime.clock
        live = [worker for worker in self._workers if worker.alive]
        waiting: set[str] = set()
        deadline = 0.0
        while self.has_asked_workers and not self._runtime.stopping():
            calls = [call for call in self._open_calls(FORGET_RESULTS, tenant_id, _IDS_PER_CALL) if not call.retries]
            ids = {call.effect_id for call in calls if any(one.consumes(call.queue.name) for one in live)}
            if ids != waiting:
                waiting = ids
                deadline = clock.monotonic() + _PATIENCE_S
            if not waiting or clock.monotonic() >= deadline:
                return
            clock.sleep(_POLL_S)

    def remaining(self, tenant_id: str | None = None) -> dict[str, str]:
        """Return why results have not been forgotten, by task id. It includes those of earlier commands."""
        reasons = dict.fromkeys(sorted(self._shared_ids), _SHARED_ID)
        for call in self._open_calls(FORGET_RESULTS, tenant_id, MAX_LISTED):
            reason = f"{FORGET_RESULTS} waits for a worker of the queue {call.queue.name or '(default)'}"
            if call.last_error:
                reason = f"{FORGET_RESULTS} has not succeeded yet: {one_line(call.last_error)}"
            reasons |= dict.fromkeys(read_message(call.message).get("args", ())[1:], reason)
            if len(reasons) >= MAX_LISTED:
                break
        return dict(islice(reasons.items(), MAX_LISTED))

    def _open_calls(self, name: str, tenant_id: str | None, limit: int) -> Sequence[StoredEffect]:
        now = self._store.maintenance.estimated_now()
        states = (*UNFINISHED_STATES, TaskState.FAILED)
        scan = TaskScan(now=now, states=states, tenant_id=tenant_id, name=name, oldest_first=True)
        return first_tasks(self._store.part(MongoSearch), scan, limit)


def ordinary_ids(task: StoredEffect) -> list[str]:
    """Return the ids that a task lists of calls which are not stored, such as the ordinary tasks that follow it."""
    place = task.place
    return [*place.ordinary, *place.publishes[:1]] if place else []


def _likely_workers(workers: Sequence[Worker], name: str, queue: str) -> list[Worker]:
    """Return the workers that would run a call. Of a service without live ones, its last report counts."""
    with_task = [worker for worker in workers if name in worker.tasks]
    of_queue = [worker for worker in with_task or workers if worker.consumes(queue) or worker.default_queue == queue]
    found = sorted(of_queue or with_task, key=lambda worker: (worker.alive, worker.seen_at))
    latest = {worker.app: worker for worker in found}
    return [worker for worker in found if worker.alive or latest[worker.app] is worker]
