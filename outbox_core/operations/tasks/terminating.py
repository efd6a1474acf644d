"""Finish a termination by tag.

A run can make calls until its worker has stopped it. They inherit its tags, but the first selection does not have them.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.tags import entries_trace, traced_entries
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, DropReason
from outbox_core.engine.model.stopped_loops import loop_key
from outbox_core.engine.store.workers import may_have_workers
from outbox_core.engine.workflows.chords import ChordState
from outbox_core.engine.workflows.ending import END_CANVAS
from outbox_core.engine.workflows.store.undos import is_undone_if_cancelled
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.lookup import by_tenant, rows_by_id
from outbox_core.operations.tasks.missed import await_relay
from outbox_core.operations.tasks.reading import MILLISECOND, SEARCHED_ROWS
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.tasks.changes import TaskChanger
    from outbox_core.operations.tasks.reading import TaskReader

STOP_WAIT_S = 10.0
"""Longer than a worker takes to see a termination and to kill a run that ignores it."""

_POLL_S = 0.1
_NOT_STOPPED = "the work has not ended; run the same command again"
_ENDED = (TaskState.SUCCEEDED, TaskState.RAISED, TaskState.CANCELLED)
_RECENT = timedelta(seconds=10)
"""Longer than a chord usually takes to end, even if the worker of its last member has died."""

_TO_STOP = (*UNFINISHED_STATES, TaskState.FAILED)


def called_since(reader: TaskReader, scan: TaskScan, changer: TaskChanger) -> SettleReport:
    """Return a warning if a cancellation by tag has left matches, such as those that its tasks have called."""
    left = [row for row in _matches(reader, scan, UNFINISHED_STATES) if row.effect_id not in changer.running]
    if not (count := sum(not row.is_revoked for row in left)):
        return SettleReport()
    warning = f"matching tasks that were called later continue ({count:,}); `outbox tasks terminate` stops those too"
    return SettleReport(warnings=(warning,))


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
    has_workers = may_have_workers(reader.store.workers)
    deadline = clock.monotonic() + (STOP_WAIT_S if has_workers else 0.0)
    is_last = False
    began_at = scan_now().now
    loop_keys: set[str] = set()
    while True:
        scan = scan_now()
        unrelayed = SettleReport()
        active = _matches(reader, scan, _TO_STOP)
        if not active:
            unrelayed = await_relay(outbox)
            active = _about_to_call(reader, scan_now, began_at, scan.now, has_workers=has_workers)
        if reader.runtime.stopping() and active:
            report = replace(report, ended=False)
        if is_last or not active or not report.ended:
            break
        loop_keys |= _stop_loops(reader, scan, active)
        new = [row for row in active if row.is_unfinished or is_undone_if_cancelled(row)]
        report = terminate([row for row in new if row.effect_id not in changer.running], report)
        is_last = clock.monotonic() >= deadline
        if not is_last:
            clock.sleep(_POLL_S)
    if loop_keys and not active:  # A caller without the tag may make further calls, which the command does not concern.
        with_retries(reader.runtime, partial(reader.store.maintenance.forget_revoked, sorted(loop_keys)))
    return _corrected(reader, changer, active, report) + unrelayed + _dropped_since(reader, scan, began_at)


def _about_to_call(
    reader: TaskReader, scan_now: Callable[[], TaskScan], began_at: datetime, looked_at: datetime, *, has_workers: bool
) -> list[StoredEffect]:
    """Look again after a read that found nothing, which can miss both a task that ends and the call that it makes."""
    if has_workers and (continuing := _still_continuing(reader, scan_now(), began_at)):
        return continuing
    scan = scan_now()
    lately = replace(scan, since=max(scan.since or looked_at, looked_at + MILLISECOND))
    return _matches(reader, scan, _TO_STOP) or _matches(reader, lately, (TaskState.SUCCEEDED,))


def _still_continuing(reader: TaskReader, scan: TaskScan, began_at: datetime) -> list[StoredEffect]:
    """Return the ended matches whose chord's body or error links are about to be called, with the same tags."""
    since = began_at - _RECENT
    ended = _matches(reader, replace(scan, since=max(scan.since or since, since)), _ENDED)
    reporting: set[str] = set()
    if any(row.is_overdue for row in ended):
        of_reports = TaskScan(now=scan.now, states=UNFINISHED_STATES, tenant_id=scan.tenant_id, name=END_CANVAS)
        for rows in replace(reader, search=None).pages(of_reports, SEARCHED_ROWS):
            reporting.update(task_id for row in rows for task_id in read_message(row.message).get("args", ()))
    found = [row for row in ended if row.is_overdue and row.task_id in reporting]
    for tenant_id, rows in by_tenant(row for row in ended if row.members).items():
        by_chord = {member.chord_id: row for row in rows for member in row.members}
        found += with_retries(reader.runtime, partial(_with_ending_chords, reader.store.tenant(tenant_id), by_chord))
    return found


def _with_ending_chords(tenant: Tenant, by_chord: Mapping[str, StoredEffect]) -> list[StoredEffect]:
    """Return the tasks whose chord, or a chord around it, has no member left but has not been ended yet."""
    found = []
    while by_chord:
        checks = tenant.effects.chord_checks([(tenant.tenant_id, chord_id) for chord_id in by_chord]).values()
        found += [by_chord[one.chord_id] for one in checks if one.state in {ChordState.SUCCEEDED, ChordState.FAILED}]
        heads = {
            one.chord_id: tenant.effects.chord_head(one.chord_id) for one in checks if one.state is ChordState.ENDED
        }
        by_chord = {outer.chord_id: by_chord[inner] for inner, head in heads.items() if head for outer in head.outer}
    return found


def _stop_loops(reader: TaskReader, scan: TaskScan, rows: Sequence[StoredEffect]) -> set[str]:
    """Have further calls like these stored as revoked, and return the keys. They must be sure to match the filter."""
    if reader.search or scan.queues or scan.is_by_progress or scan.error or TaskState.WAITING not in scan.states:
        return set()
    keys = set()
    for row in rows:
        entries = scan.tags if len(scan.tags) == 1 else traced_entries(entries_trace(row.tag_entries))
        keys.add(loop_key(row.tenant_id, row.name, entries))
    with_retries(reader.runtime, partial(reader.store.maintenance.remember_revoked, sorted(keys)))
    return keys


def _dropped_since(reader: TaskReader, scan: TaskScan, began_at: datetime) -> SettleReport:
    """Count the calls that `_stop_loops` has revoked, and that a worker has dropped before they could be cancelled."""
    rows = _matches(reader, replace(scan, since=began_at), (TaskState.CANCELLED,))
    new = [row for row in rows if row.created_at and row.created_at > began_at]
    return SettleReport(settled=sum(row.outcome == DropReason.REVOKED and not row.is_terminated for row in new))


def _corrected(
    reader: TaskReader, changer: TaskChanger, remaining: Sequence[StoredEffect], report: SettleReport
) -> SettleReport:
    """Count a run that was asked to stop as `taken` if it has ended by itself, and as `failed` if it remains."""
    asked = rows_by_id(reader.store, sorted(changer.running))
    ended = sum(not row.is_unfinished and row.outcome not in CANCELLED_OUTCOMES for row in asked)
    failures = {row.effect_id: _why_remaining(row) for row in remaining}
    not_stopped = ended + sum(row.is_unfinished and row.effect_id in failures for row in asked)
    warnings = (_NOT_STOPPED,) if failures else ()
    return replace(report, asked_to_stop=0) + SettleReport(
        settled=-not_stopped, taken=ended, failed=len(failures), failures=failures, warnings=warnings
    )


def _why_remaining(row: StoredEffect) -> str:
    return f"{row.name} is still unfinished" if row.is_unfinished else f"{row.name} has ended, but work may follow it"


def _matches(reader: TaskReader, scan: TaskScan, states: Sequence[TaskState]) -> list[StoredEffect]:
    """Return the matching tasks in some states. Undos are left out, because a filter never stops them."""
    wanted = tuple(state for state in states if state in scan.states)
    if not wanted or TASK not in scan.kinds:
        return []
    scan = replace(scan, states=wanted, kinds=(TASK,), oldest_first=True, with_merged=False, failed_with_undo=True)
    found = {row.effect_id: row for rows in reader.pages(scan, SEARCHED_ROWS) for row in rows}
    return [row for row in found.values() if not row.trace_entry(UNDOING)]
