"""Count the calls that need each version and each patch of a task, to tell when old code can be deleted."""

from __future__ import annotations

from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from heapq import nlargest
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.states import State
from outbox_core.engine.telemetry.task_runs import MAX_SERIES
from outbox_core.engine.workflows.store.after_error import failed_calls
from outbox_core.engine.workflows.versions import UNDECLARED
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.reading import SEARCHED_ROWS
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.operations.tasks.summary import EXPORT_BUDGET
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import PathCount

_EXPORTED_WORKFLOWS = 25_000


class VersionCount(NamedTuple):
    """The calls that need one version of a task, and the live workers that have it."""

    name: str
    version: int
    tasks: int
    workers: int


class PatchCount(NamedTuple):
    """The started calls of a task, by their answer to one patch."""

    name: str
    patch: str
    true: int
    false: int
    unasked: int


@dataclass(frozen=True, slots=True)
class Versions:
    """What the unfinished and failed calls need. A version that a live worker lists is included even without calls."""

    versions: Sequence[VersionCount] = ()
    patches: Sequence[PatchCount] = ()


def with_first_steps(scan: TaskScan, workers: Sequence[Worker]) -> TaskScan:
    """Return the scan with the workers that start calls of version 1, although another worker lists other versions."""
    names = sorted({name for worker in workers for name in worker.versions})
    old = {name: tuple(one.worker_id for one in workers if name not in one.versions) for name in names}
    return replace(scan, starting_first_version=tuple((name, ids) for name, ids in old.items() if ids))


def count_cancelled_calls(reader: TaskReader, scan: TaskScan) -> Iterator[PathCount]:
    """Count the cancelled tasks that would run again if their failed callers were retried."""
    store = reader.store
    states = (TaskState.FAILED,) if TaskState.FAILED in scan.states else ()
    failed = TaskScan(now=scan.now, states=states, tenant_id=scan.tenant_id, only_started=True, with_set_aside=True)
    for callers in reader.pages(failed, SEARCHED_ROWS):
        calls = (call for caller in callers for call in failed_calls(store.tenant(caller.tenant_id), caller))
        if ids := tuple(call.effect_id for call in calls if call.state == State.DONE):
            yield from store.part(MongoSearch).count_paths(replace(scan, states=(TaskState.CANCELLED,), candidates=ids))


def summarize(counts: Sequence[PathCount], workers: Sequence[Worker], scan: TaskScan) -> Versions:
    """Add up a store's counts, and add the versions that live workers list and the scan could have found."""
    live = [worker for worker in workers if worker.alive]
    by_version: Counter[tuple[str, int]] = Counter()
    by_name: Counter[str] = Counter()
    by_patch: dict[tuple[str, str], Counter[bool]] = defaultdict(Counter)
    for one in counts:
        by_version[one.name, one.version] += one.tasks
        by_name[one.name] += one.tasks
        for patch, is_new in one.patches.items():
            by_patch[one.name, patch][is_new] += one.tasks
    names = {scan.name} if scan.name else {*by_name, *(name for worker in live for name in worker.versions)}
    for worker in live:
        for name in names.intersection(worker.tasks):
            listed = worker.versions.get(name, UNDECLARED)
            by_version.update({(name, version): 0 for version in listed if scan.version in {None, version}})
    versions = [
        VersionCount(name, version, tasks, sum(worker.has_code(name, version) for worker in live))
        for (name, version), tasks in sorted(by_version.items())
    ]
    patches = [
        PatchCount(name, patch, answers[True], answers[False], by_name[name] - answers.total())
        for (name, patch), answers in sorted(by_patch.items())
    ]
    return Versions(versions, patches)


def exported_versions(store: Store) -> Versions:
    """Count for the metrics, with bounded effort and labels. A zero is left out if its count has stopped early.

    Only the tasks that declare versions are counted in full. Of the others, only the index of workflows is read, so
    that a backlog of plain tasks costs nothing.
    """
    workers = store.workers.all()
    declared = sorted({name for worker in workers for name in worker.versions})
    scan = TaskScan(now=store.maintenance.estimated_now(), states=(*UNFINISHED_STATES, TaskState.FAILED))
    scan = with_first_steps(replace(scan, only_started=True), workers)
    workflows = replace(scan, workflows=True)
    workflows = replace(workflows, since=store.part(MongoSearch).extent(workflows, _EXPORTED_WORKFLOWS).last)
    counts = [one for one in store.part(MongoSearch).count_paths(workflows) if one.name not in declared]
    if declared:
        scan = replace(scan, since=store.part(MongoSearch).extent(scan, EXPORT_BUDGET).last)
        counts += store.part(MongoSearch).count_paths(scan, declared)
    found = summarize(counts, workers, scan)
    versions = [one for one in found.versions if one.tasks or (one.name in declared and not scan.since)]
    patches = [one for one in found.patches if one.false or not (scan if one.name in declared else workflows).since]
    return Versions(
        nlargest(MAX_SERIES, versions, key=lambda one: (one.name in declared, one.tasks)),
        nlargest(MAX_SERIES, patches, key=lambda one: one.false),
    )
