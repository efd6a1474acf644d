"""Move tasks, erase them, and end their retention."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_built_in
from outbox_core.common.limits import DONE_TTL, SHORTEST_RETENTION
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.effect import STORE_CALLS
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.repeats import RECEIPTS_OF
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored_queues import is_queue_name
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.workflows.ending import ending_relatives
from outbox_core.engine.workflows.stand_ins import KEPT_AS
from outbox_core.engine.workflows.store.undos import UNDO, UNDONE_RENEWAL, uncalled_undos
from outbox_core.errors import InvalidInputError
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.erasing.results import UNWRITTEN, ResultEraser
from outbox_core.operations.retention.store.pruning import MongoRetention
from outbox_core.operations.tasks.changes import TaskAction, TaskChanger
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.reading import first_tasks
from outbox_core.operations.tasks.store.moving import MongoTenantTasks
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.scan import TaskPosition, TaskScan
from outbox_core.tasks.states import STORED_STATES, TaskState

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.sql.receipts import Receipts


_REVIEWED_ROWS = 1_000
_SCANNED_ROWS = 100
_IDLE_S = 60.0
_NOT_DONE = tuple(state for state, stored in STORED_STATES.items() if State.DONE not in stored)
_NEEDED = "an unfinished or failed workflow needs it; find that with `outbox tasks show`, and retry or cancel it"
_UNDOING = "its undo or its workflow is unfinished or has failed; see `outbox tasks show`, and wait, retry or cancel"


def require_queue(name: object) -> str:
    """Return a queue's name. Raises InvalidInputError."""
    if not name or not is_queue_name(name):
        raise InvalidInputError(f"to: {name!r:.80} is not a queue's name")
    return str(name)


class DataChanger:
    """Moves tasks `to` a stored queue or, without one, erases them. Each tenant gets one audit record."""

    def __init__(
        self,
        store: Store,
        runtime: Runtime,
        request: OperatorRequest,
        to: str | None,
        erasure_code: str = "tasks:erased",
        *,
        receipts: Receipts | None = None,
    ) -> None:
        self._receipts = receipts
        self._erasure_code = erasure_code
        self._store = store
        self._runtime = runtime
        self._request = request
        self._to = to
        self._begun: set[str] = set()
        self.results = ResultEraser(store, runtime)
        self.erased_signals: set[str] = set()
        """The calls that held unread signals of the erased tasks."""

    def change(self, rows: Sequence[StoredEffect]) -> SettleReport:
        """Change a page of tasks."""
        change = self._erase if self._to is None else self._move
        return sum((change(self._store.tenant(one), some) for one, some in by_tenant(rows).items()), SettleReport())

    def _move(self, tenant: Tenant, rows: Sequence[StoredEffect]) -> SettleReport:
        def write(opened: OutboxTransaction) -> int:
            tenant.part(MongoAuditLog).note("tasks:moved", self._to or "", self._request, opened.transaction)
            return tenant.part(MongoTenantTasks).move(rows, self._to or "", opened.transaction)

        moved = retry_transaction(tenant, self._runtime, write)
        return SettleReport(settled=moved, taken=len(rows) - moved)

    def erase_own_tasks(self, tenant: Tenant) -> None:
        """Erase the copies in the outbox's own finished tasks, once for each tenant."""
        if tenant.tenant_id not in self._begun:
            tenant.part(MongoTenantTasks).erase_own_tasks()
            self._begun.add(tenant.tenant_id)

    def _erase(self, tenant: Tenant, rows: Sequence[StoredEffect]) -> SettleReport:
        """Copies go first, because a repeated command finds only the tasks that have not been erased."""
        if self.results.has_unwritten(tenant.tenant_id):
            return SettleReport(failed=len(rows), failures={row.effect_id: UNWRITTEN for row in rows})
        needed = tenant.part(MongoTenantTasks).not_erasable(rows)
        refused = {row.effect_id: _UNDOING if row.undone_by else _NEEDED for row in rows if row.effect_id in needed}
        refused |= {row.effect_id: f"it {reason}" for row in rows if (reason := uncalled_undos(row))}
        erasable = [row for row in rows if row.effect_id not in refused and not row.is_unfinished]
        refused |= self._erase_signals(tenant, erasable)
        report = SettleReport(failed=len(refused), failures=refused)
        rows = [row for row in rows if row.effect_id not in refused]
        if not rows:
            return report
        ended = [row for row in rows if not row.is_unfinished]  # Another may end meanwhile, and start its undo.
        self.erase_copies(ended)
        self.erase_own_tasks(tenant)
        if with_errors := [row.effect_id for row in rows if row.last_error]:
            tenant.part(MongoTenantTasks).forget_failures(with_errors)

        def write(opened: OutboxTransaction) -> int:
            erased = tenant.part(MongoTenantTasks).erase(ended, opened.transaction)
            # A failed task is discarded. Its chords are deleted with it, so they need no report.
            failed = [row for row in erased if row.state == State.FAILED]
            calls = [call for row in failed for call in ending_relatives(self._runtime.entropy, row, row.queue)]
            if calls:
                tenant.effects.enqueue(calls, opened.transaction)
            tenant.part(MongoAuditLog).note(self._erasure_code, tenant.tenant_id, self._request, opened.transaction)
            return len(erased)

        count = retry_transaction(tenant, self._runtime, write)
        return replace(report, settled=count, taken=len(rows) - count)

    def _erase_signals(self, tenant: Tenant, tasks: Sequence[StoredEffect]) -> dict[str, str]:
        """Erase the unread signals outside these tasks' documents, and return why some tasks must wait."""
        tasks = [task for task in tasks if not is_built_in(task.name)]
        erased, refused = tenant.part(MongoTenantTasks).erase_signals(tasks)
        self.erased_signals.update(erased)
        return refused

    def erase_again(self, tasks: Sequence[StoredEffect]) -> None:
        """Remove what erased tasks may have left: their copies, their signals and their output."""
        self.erase_copies(tasks)
        for tenant_id, own in by_tenant(tasks).items():
            self._erase_signals(self._store.tenant(tenant_id), own)
            self._store.tenant(tenant_id).part(MongoTenantTasks).erase_output(own)

    def erase_copies(self, work: Sequence[StoredEffect]) -> None:
        """Remove what ended work has outside MongoDB: its receipts, and its results in another backend."""
        if self._receipts is not None:
            dropped_ids = filter(None, (effect.trace_entry(RECEIPTS_OF) for effect in work))
            self._receipts.erase([*dropped_ids, *(effect.effect_id for effect in work)])
        for tenant_id, tasks in by_tenant(effect for effect in work if effect.is_task).items():
            self.results.forget(tenant_id, tasks)


class Retention:
    """A worker's part of retention. MongoDB expires most tasks by itself; these may still be needed."""

    def __init__(self, store: Store, runtime: Runtime, keep_failed: timedelta | None) -> None:
        self._store = store
        self._runtime = runtime
        self._keep_failed = keep_failed
        self._after: TaskPosition | None = None
        self._groups_due_at = 0.0
        self._hourly_due_at = 0.0

    @property
    def is_used(self) -> bool:
        """Whether any task is kept for less than the default."""
        names = self._runtime.tasks.keys()
        return bool(self._keep_failed) or any(self._keep(name) < DONE_TTL for name in names)

    def step(self) -> float:
        """Handle a page of each kind, and return the seconds until the next."""
        now = self._store.maintenance.now()
        self._hourly(now)
        rows = self._review_page(now)
        has_chords = self._review_chords(now)
        if self._keep_failed:
            self._discard(now, now - self._keep_failed)
        return 0.0 if rows or has_chords or self._after else _IDLE_S * self._runtime.entropy.jitter()

    def review_wide_groups(self) -> float:
        """Replaces `step` unless `is_used`. MongoDB would leave the chunks of STORE_CALLS, and the tags in chords."""
        clock = self._runtime.clock
        if clock.monotonic() < self._groups_due_at:
            return math.inf
        now = self._store.maintenance.now()
        self._hourly(now)
        if self._review_page(now, STORE_CALLS) or self._review_chords(now):
            return 0.0
        self._groups_due_at = clock.monotonic() + SHORTEST_RETENTION.total_seconds()
        return math.inf

    def _hourly(self, now: datetime) -> None:
        """Do what one worker does every hour."""
        clock = self._runtime.clock
        if clock.monotonic() < self._hourly_due_at:
            return
        self._hourly_due_at = clock.monotonic() + SHORTEST_RETENTION.total_seconds()
        if self._store.maintenance.tick_due("undone", SHORTEST_RETENTION / 2):
            self._keep_undone(now)
            self._store.part(MongoRetention).remove_erased_progress()

    def _keep_undone(self, now: datetime) -> None:
        """Keep the tasks whose undos take days or have failed. MongoDB expires any done task after DONE_TTL.

        With many undos, the search reads an index key for each unfinished call.
        """
        scan = TaskScan(now=now, states=_NOT_DONE, name=UNDO, called_before=now - UNDONE_RENEWAL)
        while undos := first_tasks(self._store.part(MongoSearch), scan, _SCANNED_ROWS):
            for tenant_id, some in by_tenant(undos).items():
                self._store.tenant(tenant_id).part(MongoTenantTasks).keep_undone(some, now)
            scan = replace(scan, after=TaskPosition.of(undos[-1]))

    def _review_page(self, now: datetime, built_in: str = "") -> Sequence[StoredEffect]:
        rows = self._store.part(MongoRetention).to_review(now, _REVIEWED_ROWS, built_in)
        for tenant_id, some in by_tenant(rows).items():
            self._review(self._store.tenant(tenant_id), some, now)
        return rows

    def _review_chords(self, now: datetime) -> bool:
        """Review a page of the chords that hold tags, and return whether there were any."""
        due = self._store.part(MongoRetention).chords_to_review(now, _SCANNED_ROWS)
        for tenant_id, chord_ids in due.items():
            self._store.tenant(tenant_id).part(MongoTenantTasks).review_chords(chord_ids, now)
        return bool(due)

    def _keep(self, name: str) -> timedelta:
        handler = self._runtime.tasks.get(name)
        return handler.keep if handler else DONE_TTL

    def _keep_of(self, task: StoredEffect) -> timedelta:
        kept_as = task.trace_entry(KEPT_AS)
        return self._keep(kept_as if self._runtime.tasks.get(kept_as) else task.name)

    def _review(self, tenant: Tenant, rows: Sequence[StoredEffect], now: datetime) -> None:
        ended = {row.effect_id for row in rows if row.done_at and row.done_at + self._keep_of(row) <= now}
        ended -= tenant.part(MongoTenantTasks).needed(rows, (*UNFINISHED, State.FAILED))
        tenant.part(MongoTenantTasks).expire([row for row in rows if row.effect_id in ended])
        tenant.part(MongoTenantTasks).review_again(
            [row for row in rows if row.effect_id not in ended], now + SHORTEST_RETENTION
        )

    def _discard(self, now: datetime, until: datetime) -> None:
        scan = TaskScan(now=now, states=(TaskState.FAILED,), until=until, oldest_first=True, after=self._after)
        rows = self._store.part(MongoSearch).tasks(scan, _SCANNED_ROWS)
        request = operator_request("outbox", "older than OUTBOX_FAILED_RETENTION", self._runtime.entropy.token())
        changer = TaskChanger(self._store, self._runtime, TaskAction.CANCEL, request)
        for tenant_id, some in by_tenant(rows).items():
            needed = self._store.tenant(tenant_id).part(MongoTenantTasks).needed(some, UNFINISHED)
            changer.change([row for row in some if row.effect_id not in needed])
        self._after = TaskPosition.of(rows[-1]) if rows else None
