"""Finish a termination by tag, and say what a cancellation leaves running or cannot reach.

A run can make calls until its worker has stopped it. They inherit its tags, but the first selection does not have them.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.admin.dead_letters import SettleReport
from outbox_core.admin.pausing import may_have_workers
from outbox_core.common.tags import entries_trace, traced_entries
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stopped_loops import loop_key
from outbox_core.engine.model.workers import current_workers
from outbox_core.operations.erasing.postgres import PostgresAccess
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.reading import MILLISECOND, SEARCHED_ROWS
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.tasks.changes import TaskChanger
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import TaskScan

STOP_WAIT_S = 10.0
"""Longer than a worker takes to see a termination and to kill a run that ignores it."""

_POLL_S = 0.1
_NOT_STOPPED = "the work has not stopped; run the same command again"
_TO_STOP = (*UNFINISHED_STATES, TaskState.FAILED)


def left_running(reader: TaskReader, scan: TaskScan) -> SettleReport:
    """Return a warning if a cancellation's filter matches running tasks."""
    count = len(_matches(reader, scan, (TaskState.RUNNING,)))
    if not count:
        return SettleReport()
    warning = (
        f"running tasks are not cancelled ({count:,}), and they can make further calls; "
        "stop them with `outbox tasks terminate` and the same filter"
    )
    return SettleReport(warnings=(warning,))


def await_relay(outbox: OperatorMethods | None) -> SettleReport:
    """Wait briefly for the calls in PostgreSQL, where no filter finds them. If any remain, that is a failure."""
    if outbox is None:
        return SettleReport()
    workers = current_workers(outbox.store.workers.all())
    reason = PostgresAccess(outbox.runtime.clock, read_backlog=outbox.relay_backlog).await_relay()
    if any(worker.postgres for worker in workers) and not outbox.settings.postgres_location:
        reason = "some may be waiting in PostgreSQL, which only the workers use; set OUTBOX_POSTGRES_URL as for them"
    if not reason:
        return SettleReport()
    return SettleReport(failed=1, warnings=(f"not all calls with the tag may have been stopped: {reason}",))


def terminate_rest(
    reader: TaskReader,
    scan_now: Callable[[], TaskScan],
    outbox: OperatorMethods | None,
    changer: TaskChanger,
    terminate: Callable[[Sequence[StoredEffect], SettleReport], SettleReport],
    report: SettleReport,
) -> SettleReport:
    """Terminate new matches until none is unfinished, or until the wait is over. Those that remain are failures.

    `terminate` changes tasks with `changer`, and adds them to a report.
    """
    clock = reader.runtime.clock
    deadline = clock.monotonic() + (STOP_WAIT_S if may_have_workers(reader.store) else 0.0)
    is_last = False
    began_at = scan_now().now
    while True:
        scan = scan_now()
        unrelayed = SettleReport()
        active = _matches(reader, scan, _TO_STOP)
        if not active:  # One read can miss both a task that ends and the call that it makes.
            unrelayed = await_relay(outbox)
            lately = replace(scan_now(), since=max(scan.since or scan.now, scan.now + MILLISECOND))
            active = _matches(reader, scan_now(), _TO_STOP) or _matches(reader, lately, (TaskState.SUCCEEDED,))
        if reader.runtime.stopping() and active:
            report = replace(report, ended=False)
        if is_last or not active or not report.ended:
            return _corrected(reader, changer, active, report) + unrelayed + _dropped_since(reader, scan, began_at)
        _stop_loops(reader, scan, active)
        new = [row for row in active if row.state != State.DONE and row.effect_id not in changer.terminated]
        report = terminate(new, report)
        is_last = clock.monotonic() >= deadline
        if not is_last:
            clock.sleep(_POLL_S)


def _stop_loops(reader: TaskReader, scan: TaskScan, rows: Sequence[StoredEffect]) -> None:
    """Have further calls like these stored as revoked, unless the filter has terms that those might not match."""
    if reader.search or scan.queues or scan.step or scan.error or TaskState.WAITING not in scan.states:
        return
    keys = set()
    for row in rows:
        root_id = (row.place and row.place.root) or row.task_id
        entries = scan.tags if len(scan.tags) == 1 else traced_entries(entries_trace(row.tag_entries))
        keys.add(loop_key(row.tenant_id, root_id, row.name, entries))
    with_retries(reader.runtime, partial(reader.store.maintenance.remember_revoked, sorted(keys)))


def _dropped_since(reader: TaskReader, scan: TaskScan, began_at: datetime) -> SettleReport:
    """Count the calls that `_stop_loops` has revoked, and that a worker has dropped before they could be cancelled."""
    rows = _matches(reader, replace(scan, since=began_at), (TaskState.CANCELLED,))
    new = [row for row in rows if row.created_at and row.created_at > began_at]
    return SettleReport(settled=sum(row.outcome == DropReason.REVOKED and not row.is_terminated for row in new))


def _corrected(
    reader: TaskReader, changer: TaskChanger, remaining: Sequence[StoredEffect], report: SettleReport
) -> SettleReport:
    """Count a run that was asked to stop as `taken` if it has ended by itself, and as `failed` if it remains."""
    asked = rows_by_id(reader.store, sorted(changer.terminated))
    ended = sum(not row.is_unfinished and row.outcome not in CANCELLED_OUTCOMES for row in asked)
    failures = {row.effect_id: f"{row.name} is still unfinished" for row in remaining}
    not_stopped = ended + sum(row.is_unfinished and row.effect_id in failures for row in asked)
    warnings = (_NOT_STOPPED,) if failures else ()
    return report + SettleReport(
        settled=-not_stopped, taken=ended, failed=len(failures), failures=failures, warnings=warnings
    )


def _matches(reader: TaskReader, scan: TaskScan, states: Sequence[TaskState]) -> list[StoredEffect]:
    """Return the matching tasks in some states. Undos are left out, because a filter never stops them."""
    wanted = tuple(state for state in states if state in scan.states)
    if not wanted or TASK not in scan.kinds:
        return []
    scan = replace(scan, states=wanted, kinds=(TASK,), oldest_first=True, with_merged=False, failed_with_undo=True)
    found = {row.effect_id: row for rows in reader.pages(scan, SEARCHED_ROWS) for row in rows}
    return [row for row in found.values() if not row.trace_entry(UNDOING)]
