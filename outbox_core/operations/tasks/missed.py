"""Report or find the calls that a change by filter would miss.

These are the members of wide groups while they wait in calls of STORE_CALLS and, for a change by tag, the calls that
have no tags in MongoDB yet.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.common.tags import entries_trace, traced_entries
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.effect import STORE_CALLS, TASK
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.workers import current_workers
from outbox_core.operations.erasing.postgres import PostgresAccess
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.reading import SEARCHED_ROWS, first_tasks
from outbox_core.operations.tasks.selecting import unfinished_pages
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.canvas.unreached import members_held_by
from outbox_core.tasks.scan import TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.tasks.reading import TaskReader

_MAX_HOLDERS = 100
_FIRST_STATES = frozenset({TaskState.WAITING, TaskState.SCHEDULED, TaskState.PAUSED})
_WARNING = (
    f"filters do not find the members of a wide group that still wait in calls of {STORE_CALLS}; "
    "repeat this when a worker has run those"
)

_NO_POSTGRES = "could not check for calls that wait in PostgreSQL; set OUTBOX_POSTGRES_URL as for the workers"


def unstored_members(reader: TaskReader, scan: TaskScan, as_of: datetime) -> SettleReport:
    """Count the members that may match as `failed`, and name the calls that hold them in `failures`.

    Call this before the scan starts, so that a member that is stored meanwhile is either reported or found.
    """
    if reader.ids or not may_select_new_calls(scan):
        return SettleReport()
    states = (*UNFINISHED_STATES, TaskState.FAILED)
    of_holders = TaskScan(now=scan.now, states=states, tenant_id=scan.tenant_id, name=STORE_CALLS, called_before=as_of)
    holders = with_retries(
        reader.runtime, partial(first_tasks, reader.store.part(MongoSearch), of_holders, _MAX_HOLDERS + 1)
    )
    report = SettleReport()
    for holder in holders[:_MAX_HOLDERS]:
        members = with_retries(reader.runtime, partial(members_held_by, reader.store, holder))
        if count := sum(_may_match(scan, member) for member in members):
            report += SettleReport(failed=count, failures={holder.effect_id: _reason(holder, count)})
    if len(holders) > _MAX_HOLDERS:
        reason = f"this and older calls of {STORE_CALLS} were not read; repeat this when a worker has run them"
        report += SettleReport(failed=1, failures={holders[-1].effect_id: reason})
    return report + SettleReport(warnings=(_WARNING,) if report.failed else ())


def scheduled_since(reader: TaskReader, scan: TaskScan, as_of: datetime, size: int) -> Iterator[Sequence[StoredEffect]]:
    """Yield the scheduled tasks that were called before a time but stored after it, and that have never run.

    The scan of "run" ends at that time, so it misses them.
    """
    if reader.ids or TaskState.SCHEDULED not in scan.states:
        return
    now = with_retries(reader.runtime, reader.store.maintenance.now)
    later = replace(scan, now=now, states=(TaskState.SCHEDULED,), since=max(scan.since or as_of, as_of))
    for rows in unfinished_pages(reader, later, as_of, size):
        if new := [row for row in rows if row.created_at and row.created_at >= as_of and not row.claims]:
            yield new


def may_select_new_calls(scan: TaskScan) -> bool:
    """Return whether a call can match a scan as soon as it is stored."""
    if TASK not in scan.kinds or scan.name == STORE_CALLS or scan.is_by_progress or scan.blocked:
        return False
    return not _FIRST_STATES.isdisjoint(scan.states)


def _may_match(scan: TaskScan, member: NewTask) -> bool:
    """A search and a range of times are not applied, so they may count too many."""
    if scan.queues and StoredQueue.parse(member.queue).name not in scan.queues:
        return False
    if scan.among is not None and task_key(member.tenant_id, member.task_id) not in scan.among:
        return False
    if scan.delayed and not member.due:
        return False
    if not set(scan.tags).issubset(traced_entries(member.trace)):
        return False
    sub_id = member.origin.sub_id if member.origin else None
    return scan.name in {None, member.bot_id} and scan.subscription in {None, sub_id}


def _reason(holder: StoredEffect, count: int) -> str:
    first = "retry it" if holder.state == State.FAILED else "let a worker run it"
    return (
        f"this call of {STORE_CALLS} holds tasks that may match ({count:,}), and they are unchanged; "
        f"pause them, {first} and repeat this, or cancel it by its id so that none of its tasks runs"
    )


def await_relay(outbox: OperatorMethods | None) -> SettleReport:
    """Wait briefly for the calls in PostgreSQL, where no filter finds them. If any may remain, that is a failure.

    A worker that has stopped may be from an earlier deployment, so its PostgreSQL causes only a warning.
    """
    if outbox is None:
        return SettleReport()
    relaying = [worker for worker in current_workers(outbox.store.workers.all()) if worker.postgres]
    if relaying and not outbox.settings.postgres_location:
        return SettleReport(failed=int(any(worker.alive for worker in relaying)), warnings=(_NO_POSTGRES,))
    reason = PostgresAccess(outbox.runtime.clock, read_backlog=outbox.relay_backlog).await_relay()
    if not reason:
        return SettleReport()
    return SettleReport(failed=1, warnings=(f"not all calls with the tag may have been cancelled: {reason}",))


def calls_by_name(reader: TaskReader, scan: TaskScan) -> SettleReport:
    """Count as `failed` the calls by name that will match once a worker has given them the tags of their task.

    Call this before the scan starts, so that a call that gets its tags meanwhile is either reported or found.
    """
    if reader.ids or not scan.tags:
        return SettleReport()
    workers = current_workers(reader.store.workers.all())
    declared = {name: entries for worker in workers for name, entries in worker.tags.items()}
    states = tuple(state for state in scan.states if state in UNFINISHED_STATES)
    report = SettleReport()
    for name, entries in declared.items():
        others = tuple(entry for entry in scan.tags if entry not in entries)
        if others == scan.tags or scan.name not in {None, name}:
            continue
        pages = reader.pages(replace(scan, name=name, tags=others, states=states), SEARCHED_ROWS)
        rows = (row for page in pages for row in page if row.lacks_keys)
        if count := sum(not set(scan.tags).issubset(traced_entries(entries_trace(row.tag_entries))) for row in rows):
            warning = f"calls of {name} from send_task do not have its tags yet ({count:,}); select them with --name"
            report += SettleReport(failed=count, warnings=(warning,))
    return report
