"""Finish a termination by tag, and say what a cancellation leaves running.

A run can make calls until its worker has stopped it. They inherit its tags, but the first selection does not have them.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.admin.dead_letters import SettleReport
from outbox_core.admin.pausing import may_have_workers
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.reading import SEARCHED_ROWS
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.tasks.changes import TaskChanger
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import TaskScan

STOP_WAIT_S = 10.0
"""Longer than a worker takes to see a termination and to kill a run that ignores it."""

_POLL_S = 0.1
_NOT_STOPPED = (
    "the work has not stopped; run the same command again. A short task that calls itself can end before its worker "
    "sees the request, so first hold its next call with `outbox tasks pause NAME`, and resume it afterwards"
)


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


def terminate_rest(
    reader: TaskReader,
    scan_now: Callable[[], TaskScan],
    changer: TaskChanger,
    terminate: Callable[[Sequence[StoredEffect], SettleReport], SettleReport],
    report: SettleReport,
) -> SettleReport:
    """Terminate new matches until none is unfinished, or until the wait is over. Those that remain are failures.

    `terminate` changes tasks with `changer`, and adds them to a report.
    """
    clock = reader.runtime.clock
    deadline = clock.monotonic() + (STOP_WAIT_S if may_have_workers(reader.store) else 0.0)
    remaining = _unfinished(reader, scan_now)
    while remaining and report.ended:
        report = terminate([row for row in remaining if row.effect_id not in changer.terminated], report)
        is_last = clock.monotonic() >= deadline
        if not is_last:
            clock.sleep(_POLL_S)
        remaining = _unfinished(reader, scan_now)
        if reader.runtime.stopping() and remaining:
            report = replace(report, ended=False)
        if is_last:
            break
    return _corrected(reader, changer, remaining, report)


def _corrected(
    reader: TaskReader, changer: TaskChanger, remaining: Sequence[StoredEffect], report: SettleReport
) -> SettleReport:
    """Count a run that was asked to stop as `taken` if it has ended by itself, and as `failed` if it remains."""
    asked = rows_by_id(reader.store, sorted(changer.terminated))
    ended = sum(not row.is_unfinished and row.outcome not in CANCELLED_OUTCOMES for row in asked)
    failures = {row.effect_id: f"{row.name} is still unfinished" for row in remaining}
    not_stopped = ended + len(changer.terminated.intersection(failures))
    warnings = (_NOT_STOPPED,) if failures else ()
    return report + SettleReport(
        settled=-not_stopped, taken=ended, failed=len(failures), failures=failures, warnings=warnings
    )


def _unfinished(reader: TaskReader, scan_now: Callable[[], TaskScan]) -> list[StoredEffect]:
    """Read twice before finding nothing, because one read can miss both a task that ends and the call that it makes."""
    return _matches(reader, scan_now(), UNFINISHED_STATES) or _matches(reader, scan_now(), UNFINISHED_STATES)


def _matches(reader: TaskReader, scan: TaskScan, states: Sequence[TaskState]) -> list[StoredEffect]:
    """Return the matching tasks in some states. Undos are left out, because a filter never stops them."""
    wanted = tuple(state for state in states if state in scan.states)
    if not wanted or TASK not in scan.kinds:
        return []
    scan = replace(scan, states=wanted, kinds=(TASK,), oldest_first=True, with_merged=False)
    found = {row.effect_id: row for rows in reader.pages(scan, SEARCHED_ROWS) for row in rows}
    return [row for row in found.values() if not row.trace_entry(UNDOING)]
