"""Erase the selected tasks, optionally with the tasks that they have led to, and find what remains.

A search cannot find a task once it is erased. So a task's calls are erased first, and a repetition finds the rest.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in, join_key
from outbox_core.common.pages import pages_of
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.effect import ACCUMULATE
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.undos import uncalled_undos
from outbox_core.operations.erasing.leftovers import Leftovers
from outbox_core.operations.erasing.relatives import Relatives
from outbox_core.operations.erasing.work import TASKS_PER_WRITE, end_abandoned, obstacle_in
from outbox_core.operations.events.store.erasing import MongoEventData
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.operations.tasks.data import DataChanger
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.store.moving import MongoTenantTasks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.erasing.postgres import PostgresAccess
    from outbox_core.subscriptions.runtime import Runtime

_NEW_CHUNK = "a large argument of a merged or replaced call is too new to delete; workers delete it after a day"


class TaskEraser:
    """One command. Every method may raise TransientError."""

    def __init__(
        self,
        store: Store,
        runtime: Runtime,
        request: OperatorRequest,
        postgres: PostgresAccess,
        *,
        with_calls: bool,
        dry_run: bool,
    ) -> None:
        self._store = store
        self.with_calls = with_calls
        self.dry_run = dry_run
        self._changer = DataChanger(store, runtime, request, None, receipts=postgres.receipts)
        self._relatives = Relatives(store)
        self._seen_later: set[str] = set()
        self._seen_earlier: set[str] = set()
        self._counted: set[str] = set()
        """The tasks that `with_calls` has handled. The selection may contain them too."""
        self.leftovers = Leftovers(store, postgres.notes)
        if with_calls:
            postgres.require_relayed("the calls of tasks")
        elif waiting := postgres.await_relay():
            self.leftovers.notes.append(f"calls that have not been relayed were not checked: {waiting}")

    def change(self, rows: Sequence[StoredEffect]) -> SettleReport:
        """Erase a page of selected tasks. Of those that were erased before, only what they have left is handled."""
        rows = [row for row in rows if row.effect_id not in self._counted]
        if not rows:
            return SettleReport()
        if self.with_calls:
            return self._erase_with_calls(rows)
        self._note(self._relatives.later(rows, self._seen_later), "was called by an erased task, or follows one")
        self._note_surroundings(rows, rows)
        report = self._erase(rows)
        self._erase_chunks([row for row in rows if row.merged_calls or row.is_replacement])
        return report

    def _erase_with_calls(self, rows: Sequence[StoredEffect]) -> SettleReport:
        selected = {row.effect_id for row in rows}
        calls = self._relatives.later(rows, set(selected))
        calls = [call for call in calls if call.effect_id not in self._counted]
        if obstacle := obstacle_in([*calls, *filter(uncalled_undos, rows)]):
            if len(rows) == 1:
                return SettleReport(failed=1, failures={rows[0].effect_id: obstacle})
            half = len(rows) // 2
            return self.change(rows[:half]) + self.change(rows[half:])
        work = [*calls, *rows]
        self._note_surroundings(rows, work)
        self._counted.update(task.effect_id for task in work)
        if self.dry_run:
            return self._erase([*filter(_is_shown, calls), *rows])
        self._keep_places(calls)
        # Failed tasks come first, because their chords and the tasks that they have replaced wait for a retry.
        report = self._erase([call for call in calls if call.state == State.FAILED])
        end_abandoned(self._store, work)
        done = self._erase(self._current([call for call in calls if call.state != State.FAILED and _is_shown(call)]))
        report += replace(done, failed=0, failures={})
        report += self._erase(self._current(rows))
        # These may have been needed only for the retry of a selected task.
        if done.failed:
            report += self._erase(self._current([call for call in calls if call.state != State.FAILED]))
        self._erase_chunks(work)
        return report

    def _erase(self, tasks: Sequence[StoredEffect]) -> SettleReport:
        report = SettleReport()
        for page in pages_of(tasks, TASKS_PER_WRITE):
            new = [task for task in page if not _is_fully_erased(task)]
            if self.dry_run:
                report += SettleReport(settled=len(new))
            else:
                self._changer.erase_again([task for task in page if _is_fully_erased(task)])
                report += self._changer.change(new)
        for task in tasks:
            self.leftovers.remove(task.effect_id)
        return report

    def _current(self, tasks: Sequence[StoredEffect]) -> list[StoredEffect]:
        pages = pages_of([task.effect_id for task in tasks], TASKS_PER_WRITE)
        return [task for page in pages for task in self._store.part(MongoEventSearch).tasks(page)]

    def _keep_places(self, calls: Sequence[StoredEffect]) -> None:
        """A chord is deleted with its first erased member. After a crash, the others must still be found."""
        places = self._relatives.member_places
        members = [call for call in calls if call.place is None and call.effect_id in places]
        for tenant_id, own in by_tenant(members).items():
            self._store.tenant(tenant_id).part(MongoTenantTasks).give_places(
                {one.effect_id: places[one.effect_id] for one in own}
            )

    def _erase_chunks(self, tasks: Sequence[StoredEffect]) -> None:
        """No task lists the large arguments that a merge or a replacement has overwritten."""
        for tenant_id, own in by_tenant(tasks).items():
            if not self.dry_run and not self._store.tenant(tenant_id).part(MongoEventData).erase_chunks((), own):
                self.leftovers.notes.append(_NEW_CHUNK)

    def _note_surroundings(self, rows: Sequence[StoredEffect], work: Sequence[StoredEffect]) -> None:
        self._note(self._relatives.earlier(rows, self._seen_earlier), "has called an erased task, or precedes one")
        self._note(self._relatives.untraced(rows), "is in an erased task's workflow, and its caller is not stored")
        self.leftovers.add_outputs(work)
        sources = {row.source for row in rows if row.source}
        sources.update(join_key(row.tenant_id, row.origin_event_id) for row in rows if row.has_origin)
        self.leftovers.events |= dict.fromkeys(
            self._store.part(MongoEventSearch).with_data(sources), "it has led to an erased task"
        )

    def _note(self, tasks: Sequence[StoredEffect], relation: str) -> None:
        for task in tasks:
            if not task.is_erased and _is_shown(task):
                self.leftovers.tasks.setdefault(task.effect_id, f"{task.name} {relation}")

    def finish(self, report: SettleReport, selected_among: Callable[[Sequence[str]], Collection[str]]) -> SettleReport:
        """Add what remains to the report. `selected_among` returns those of some effect ids that the filter selects."""
        for page in pages_of(list(self.leftovers.tasks), TASKS_PER_WRITE):
            if self.dry_run:
                gone = selected_among(page)
            else:
                gone = [task.effect_id for task in self._store.part(MongoEventSearch).tasks(page) if task.is_erased]
            for effect_id in gone:
                self.leftovers.remove(effect_id)
        for effect_id in (*self._counted, *self._changer.erased_signals):
            self.leftovers.remove(effect_id)
        self._changer.results.await_workers()
        return self.leftovers.added_to(report, self._changer.results.remaining())


def _is_fully_erased(task: StoredEffect) -> bool:
    """Return whether a task is erased and has neither tags nor progress. One that has either is erased again."""
    return task.is_erased and task.tag_entries is None and not task.has_progress


def _is_shown(task: StoredEffect) -> bool:
    """Every erasure also erases the finished built-in tasks, apart from the results of `outbox.accumulate`."""
    return not is_built_in(task.name) or task.name == ACCUMULATE or task.state != State.DONE
