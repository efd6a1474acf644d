"""Find what goes wrong between the services that share a database."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from itertools import combinations
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import LIBRARY_PREFIXES, TASKS, join_key
from outbox_core.engine.model.workers import service_has_task
from outbox_core.errors import DefinitiveError
from outbox_core.operations.tasks.reading import first_tasks
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.subscriptions.declaring import IN_USE
from outbox_core.subscriptions.retiring import service_of_declaration
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.versions import reporting, versions_of
from outbox_core.tasks.periodic.firing import stored_call
from outbox_core.tasks.periodic.saving import readable
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import ENTRIES
from outbox_core.tasks.periodic.syncing import MAX_ENTRIES
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Sequence

    from outbox_core.engine.model.workers import Service, Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.periodic.stored import Definition

_UNFINISHED = (TaskState.WAITING, TaskState.SCHEDULED, TaskState.RETRYING)
_SAMPLE = 1_000


class Problem(NamedTuple):
    """The `items` that `text` introduces, and how to fix them. `check` is the name under which `doctor` reports it."""

    check: str
    items: list[str]
    text: str
    fix: str
    status: str = "error"


class Services:
    """Compares the reports of workers. A deployment with one service needs no further read."""

    def __init__(self, store: Store, workers: Sequence[Worker], own: Service) -> None:
        self._store = store
        self._workers = workers
        self._live = [worker for worker in workers if worker.alive]
        self._own = own
        self.others = [worker for worker in workers if worker.service.differs_from(own)]
        """The workers of other services than `own`, including those that have stopped."""

    def default_queues_in_use(self) -> list[str]:
        """Return the default queues that live workers of an app with `own`'s name consume."""
        of_app = [worker for worker in self._live if self._own.name and worker.app_name == self._own.name]
        return sorted({worker.default_queue for worker in of_app if worker.consumes("")})

    def has_calls_in(self, queue: str) -> bool:
        """Return whether a call is stored in a queue, and has yet to run there. It need not be due."""
        scan = TaskScan(now=self._store.maintenance.now(), states=(*_UNFINISHED, TaskState.SUSPENDED), queues=(queue,))
        return bool(first_tasks(self._store.part(MongoSearch), scan, 1))

    def problems(self) -> Iterator[Problem]:
        """Yield each kind of problem, even if it has no items. May raise TransientError."""
        yield self._mixed_environments()
        pairs = self._pairs()
        if pairs:
            entries = list(self._definitions(join_key(ENTRIES, "")))
            yield _shared_queues(pairs)
            yield self._shared_names(pairs, entries)
            yield self._repeated_entries(entries)
            yield self._calls_without_queue(pairs)
        if self.others:
            yield self._unserved_subscriptions()

    def _pairs(self) -> list[tuple[Worker, Worker]]:
        """Return the pairs of live workers of separate services. One worker stands for all that are alike."""
        alike = {(one.service, tuple(one.queues), tuple(one.tasks)): one for one in self._live}
        return [pair for pair in combinations(alike.values(), 2) if pair[0].service.differs_from(pair[1].service)]

    def _mixed_environments(self) -> Problem:
        examples = {worker.url_database: worker.name for worker in self._live if worker.url_database}
        items = [f"{name} ({worker})" for name, worker in sorted(examples.items())] if len(examples) > 1 else []
        return Problem(
            "database name",
            items,
            "these workers share one database, although OUTBOX_MONGO_URL names different ones:",
            "the URL's path does not choose the database; set OUTBOX_MONGO_DB for each of them, "
            "to the same name only if they are to share their work",
        )

    def _shared_names(self, pairs: Iterable[tuple[Worker, Worker]], entries: Iterable[Definition]) -> Problem:
        common = {name for pair in pairs for name in _common_tasks(*pair)}
        features: dict[str, Collection[str]] = {}
        if common:
            features = {
                "unique key": {name for worker in self._live for name in worker.unique},
                "limit": {name for worker in self._live for name in worker.limits},
                "subscription": self._subscribed(),
                "schedule": set(map(_task_of, (*entries, *self._definitions(join_key(TASKS, ""))))),
            }
        used = {name: [feature for feature, names in features.items() if name in names] for name in sorted(common)}
        return Problem(
            "task names",
            [f"{name} ({', '.join(found)})" for name, found in used.items() if found],
            "several services have these tasks, and share what is stored under their names:",
            "give the task another name in one service",
        )

    def _calls_without_queue(self, pairs: Iterable[tuple[Worker, Worker]]) -> Problem:
        """`_shared_queues` reports the tasks of services that have one default queue."""
        separate = [(first, second) for first, second in pairs if first.default_queue != second.default_queue]
        common = sorted({name for pair in separate for name in _common_tasks(*pair)})
        return Problem(
            "calls without a queue",
            [name for name in common if self._waits_for_any_service(name)],
            "several services have these tasks, and any of them can run a call that is stored without a queue's name:",
            "give calls by name a queue, and move the waiting calls with `outbox tasks move`",
        )

    def _waits_for_any_service(self, name: str) -> bool:
        scan = TaskScan(now=self._store.maintenance.now(), states=_UNFINISHED, name=name, queues=("",))
        senders = {call.default_queue for call in first_tasks(self._store.part(MongoSearch), scan, _SAMPLE)}
        return not all(service_has_task(self._workers, queue, name) for queue in senders)

    def _subscribed(self) -> set[str]:
        ended = {sub_id for sub_id, one in self._store.part(MongoDeclarations).all().items() if one.state not in IN_USE}
        return set(self._store.part(MongoDeclarations).targets()) - ended

    def _definitions(self, prefix: str) -> Iterator[Definition]:
        for schedule in map(readable, self._store.part(MongoTaskSchedules).page(prefix, "", MAX_ENTRIES)):
            if schedule and not schedule.ended_at:
                yield schedule.definition

    def _repeated_entries(self, entries: Iterable[Definition]) -> Problem:
        firing = {worker.app for worker in self._live if worker.periodic}
        apps = defaultdict(set)
        for entry in entries:
            if entry.app in firing:
                apps[entry.name, _task_of(entry)].add(entry.app)
        return Problem(
            "periodic entries",
            [repr(name) for (name, _task), found in sorted(apps.items()) if len(found) > 1],
            "the workers of several apps each run these entries of beat_schedule:",
            "if you have renamed the app or its default queue, stop the old workers; otherwise rename one app's tasks",
        )

    def _unserved_subscriptions(self) -> Problem:
        items = []
        for sub_id, declaration in self._store.part(MongoDeclarations).all().items():
            service = service_of_declaration(declaration, self._workers)
            if declaration.state not in IN_USE or not service.differs_from(self._own):
                continue
            if not any(reporting(self._live, token) for token in versions_of(declaration.subscription)):
                items.append(f"{sub_id} of {_described(service)}")
        return Problem(
            "other services",
            items,
            "events wait for the subscribers of a service that has no live worker for them:",
            "start its workers; only if you have deleted the task, run `outbox subscriptions remove NAME`, "
            "and cancel its calls or backfill its successor",
            "warning",
        )


def _shared_queues(pairs: Iterable[tuple[Worker, Worker]]) -> Problem:
    items: set[str] = set()
    for first, second in pairs:
        for queue in set(first.queues).intersection(second.queues):
            items.update(f"{name} in the queue {queue}" for name in _common_tasks(first, second))
    return Problem(
        "shared queues",
        sorted(items),
        "the workers of several services can each run the other's calls of",
        "give each service its own task_default_queue and queues, or its own database; "
        "this ends by itself if a deploy is changing the app's name, default queue or broker",
    )


def _common_tasks(first: Worker, second: Worker) -> set[str]:
    return {name for name in set(first.tasks).intersection(second.tasks) if not name.startswith(LIBRARY_PREFIXES)}


def _task_of(definition: Definition) -> str:
    with suppress(DefinitiveError):
        return stored_call(definition).bot_id
    return ""


def _described(service: Service) -> str:
    return f"the app {service.name or '?'} with the default queue {service.default_queue}"
