"""Report the calls that a change by tag cannot find, because they have no tags in MongoDB yet."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.tags import entries_trace, traced_entries
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.workers import current_workers
from outbox_core.operations.erasing.postgres import PostgresAccess
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.reading import SEARCHED_ROWS

if TYPE_CHECKING:
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import TaskScan

_NO_POSTGRES = "could not check for calls that wait in PostgreSQL; set OUTBOX_POSTGRES_URL as for the workers"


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
