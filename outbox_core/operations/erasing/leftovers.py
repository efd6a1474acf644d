"""Collect what an erasure leaves."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in, task_key
from outbox_core.common.pages import pages_of
from outbox_core.engine.model.outcomes import ENQUEUED
from outbox_core.engine.model.remains import MAX_LISTED, Remains
from outbox_core.engine.mongo.client import UnlessIndexIsPending
from outbox_core.operations.erasing.relatives import Relatives
from outbox_core.operations.erasing.results import ordinary_ids
from outbox_core.operations.erasing.work import TASKS_PER_WRITE, batch_sources
from outbox_core.operations.events.store.search import MongoEventSearch

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.model.dead_letters import SettleReport
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store

_ORDINARY = "it is an ordinary task of the same workflow; AsyncResult(id).forget() removes its result"
_PUBLISHED = "it was published by an erased task or subscriber"
_FOR_OTHER_TENANT = "it comes from a task or subscriber of the erased tenant"
_RESULTS_STAY = "called ordinary tasks, whose results stay until result_expires has passed"
_UNLISTED_CHUNKS = "large values of expired or changed calls were not searched; workers delete those within a day"
_UNSEARCHED_BACKEND = (
    "the result backend was not searched; if a task has the data only in its result or progress there, "
    "erase it by id or wait until result_expires has passed"
)
_NO_INDEX = "the events that these tasks have published cannot be listed until `outbox schema` has built an index"


def _notes_on_expired_calls(workers: Sequence[Worker]) -> list[str]:
    """Say so if a result backend may have the results of calls that are no longer stored."""
    live = [worker for worker in workers if worker.alive]
    names = sorted({name for worker in live or workers for name in worker.with_lasting_results})
    if not names:
        return []
    note = (
        f"the results of expired calls cannot be found, and those of tasks such as {', '.join(names)} are kept for "
        "longer than their calls; set result_expires no longer than the retention"
    )
    return [note]


class Leftovers:
    """The fields are those of `Remains`. An item is removed again if the same command erases it."""

    def __init__(self, store: Store, notes: Sequence[str]) -> None:
        self._store = store
        self.tasks: dict[str, str] = {}
        self.events: dict[str, str] = {}
        workers = store.workers.all()
        self._has_other_backend = any(worker.backends for worker in workers)
        self.notes = [*notes, *_notes_on_expired_calls(workers)]
        self._warnings: list[str] = []
        self._unsearchable = 0
        self._unsearchable_ids: dict[str, str] = {}

    def add_unsearchable(self, key: str, reason: str) -> None:
        """Count a task or event that the search could not read in full."""
        self._unsearchable += 1
        if len(self._unsearchable_ids) < MAX_LISTED:
            self._unsearchable_ids[key] = reason

    def add_outputs(self, work: Sequence[StoredEffect], sources: Collection[str] = ()) -> None:
        """Note the ordinary tasks and the events that come from this work, or from these events and batches."""
        for effect in work:
            self.tasks |= {task_key(effect.tenant_id, task_id): _ORDINARY for task_id in ordinary_ids(effect)}
        self.add_ordinary_calls(work)
        publishers = {*sources, *(key for effect in work for key in (effect.effect_id, *batch_sources(effect)))}
        with UnlessIndexIsPending():
            for page in pages_of(sorted(publishers), TASKS_PER_WRITE):
                self.events |= dict.fromkeys(self._store.part(MongoEventSearch).published_by(page), _PUBLISHED)
            return
        self.notes.append(_NO_INDEX)

    def add_ordinary_calls(self, work: Sequence[StoredEffect]) -> None:
        """Name the tasks and bots that may have sent calls to the broker. The ids of those calls are not stored."""
        notes = set()
        for effect in work:
            if effect.calls_ordinary:
                notes.add(f"{effect.name} has {_RESULTS_STAY}")
            elif effect.name and not is_built_in(effect.name) and effect.outcome != ENQUEUED and effect.was_interrupted:
                notes.add(f"{effect.name} was interrupted, and may have {_RESULTS_STAY}")
        self.notes += sorted(notes)

    def add_calls_for_others(self, tenant_id: str, tasks: Sequence[StoredEffect]) -> None:
        """List the tasks of other tenants that these tasks of a tenant have led to."""
        for call in Relatives(self._store).later(tasks, {task.effect_id for task in tasks}):
            if call.tenant_id != tenant_id and not call.is_erased:
                self.tasks[call.effect_id] = _FOR_OTHER_TENANT

    def add_traced_to(self, tenant_id: str) -> None:
        """List the tasks and events of other tenants whose trace context names a tenant's event or task."""
        with UnlessIndexIsPending():
            self.tasks |= dict.fromkeys(
                self._store.part(MongoEventSearch).called_for_others(tenant_id), _FOR_OTHER_TENANT
            )
            self.events |= dict.fromkeys(
                self._store.part(MongoEventSearch).published_for_others(tenant_id), _FOR_OTHER_TENANT
            )
            return
        self.notes.append(_NO_INDEX)

    def add_unsearched(self, tenant_id: str | None) -> None:
        """Note what a search cannot count: a backend such as Redis, and the large values that no task leads to."""
        if self._has_other_backend:  # As a note, it would keep every search from being complete.
            self._warnings.append(_UNSEARCHED_BACKEND)
        if self._store.part(MongoEventSearch).has_unlisted_chunks(tenant_id):
            self.notes.append(_UNLISTED_CHUNKS)

    def remove(self, key: str) -> None:
        """Take back a task or event that is erased after all."""
        self.tasks.pop(key, None)
        self.events.pop(key, None)
        if self._unsearchable_ids.pop(key, None):
            self._unsearchable -= 1

    def added_to(self, report: SettleReport, results: dict[str, str]) -> SettleReport:
        """Return the report with what remains, and a warning for each kind."""
        remains = self.remains(results)
        return replace(report, remains=remains, warnings=(*report.warnings, *self._warnings, *remains.sections(0)))

    def remains(self, results: dict[str, str]) -> Remains:
        """Return what has been collected, with the results that are still in another backend."""
        return Remains(
            tasks=self.tasks,
            events=self.events,
            results=results,
            unsearchable=self._unsearchable,
            unsearchable_ids=self._unsearchable_ids,
            notes=tuple(dict.fromkeys(self.notes)),
        )
