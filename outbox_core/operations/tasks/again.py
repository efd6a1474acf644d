"""Run succeeded tasks again as new calls.

A copy's id is computed from the operator's reason and the id of the first call, which every copy stores. So a command
that is repeated after a crash, or runs twice at once, makes each call once. A task and its copies count as one.

All tasks are selected before the first copy is stored. The copies are then stored in the order of the first calls, so
an interrupted command has stored the beginning of each ordering key. The calls for events follow the events' order.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from uuid import NAMESPACE_OID, uuid5

from outbox_core.common.ids import join_key, launch_key, task_key
from outbox_core.common.limits import duration_text
from outbox_core.engine.model.dead_letters import AUDIT_CALLED_AGAIN, SettleReport
from outbox_core.engine.model.flow import BACKFILL_POSITIONS
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.matches import call_id_of, launch_id_of
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.errors import AccessDeniedError
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.lookup import by_tenant, rows_by_id
from outbox_core.tasks.registry import handlers_of
from outbox_core.tasks.sending.again import copy_of_call, why_not_again

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.scan import TaskScan

_CALLS_PER_TRANSACTION = 25
_COMMAND_TIME = timedelta(minutes=1)
"""An age that equals the retention gives no warning, although it was computed a little earlier."""


class _Selected(NamedTuple):
    position: int
    """The first call's position in its ordering key, or 0."""
    seq: int
    """The number of its event, or 0."""
    key: tuple[str, str]
    """Its tenant and ordering key."""
    effect_id: str

    @classmethod
    def of(cls, task: StoredEffect) -> _Selected:
        position = task.first_call.position % BACKFILL_POSITIONS
        seq = task.origin.seq if task.origin else 0
        return cls(position, seq, (task.tenant_id, task.ordering_key), task.effect_id)


def _in_order(tasks: Iterable[_Selected]) -> list[_Selected]:
    """Sort by position, but move a backfilled call ahead of its key's calls for newer events."""
    earliest: dict[tuple[str, str], int] = {}
    placed = []
    for task in sorted(tasks, key=lambda task: (task.seq, task.position), reverse=True):
        position = task.position
        if task.seq:
            position = min(position, earliest.get(task.key, position))
            earliest[task.key] = position
        placed.append(task._replace(position=position))
    return sorted(placed, key=lambda task: (task.position, task.seq))


class Repeater:
    """One command. `new_id` replaces the computed id of the copy, if a single task is selected."""

    def __init__(self, store: Store, runtime: Runtime, request: OperatorRequest, new_id: str | None = None) -> None:
        self._store = store
        self._runtime = runtime
        self._request = request
        self._new_id = new_id
        self._selected: list[_Selected] = []

    def select(self, pages: Iterable[Sequence[StoredEffect]]) -> SettleReport:
        """Keep the ids of the tasks to copy, and count them as `settled`. Those that have their copy are `taken`."""
        report = SettleReport()
        seen: set[str] = set()
        for rows in pages:
            if self._runtime.stopping():
                self._selected.clear()
                return SettleReport(ended=False)
            existing = self._existing_copies(rows)
            for row in rows:
                copy_id = self._copy_id(row)
                if copy_id in seen:
                    continue
                if copy_id in existing:
                    report += SettleReport(taken=1)
                elif refusal := why_not_again(row):
                    report += SettleReport(failed=1, failures={row.effect_id: refusal})
                    continue
                else:
                    self._selected.append(_Selected.of(row))
                seen.add(copy_id)
        self._selected = _in_order(self._selected)
        return replace(report, settled=len(self._selected))

    def pages(self, limit: int) -> Iterator[Sequence[StoredEffect]]:
        """Yield the selected tasks that have not expired since, in order."""
        size = min(limit, _CALLS_PER_TRANSACTION)
        for start in range(0, len(self._selected), size):
            effect_ids = [selected.effect_id for selected in self._selected[start : start + size]]
            rows = with_retries(self._runtime, partial(rows_by_id, self._store, effect_ids))
            by_id = {row.effect_id: row for row in rows}
            yield [by_id[effect_id] for effect_id in effect_ids if effect_id in by_id]

    def change(self, rows: Sequence[StoredEffect]) -> SettleReport:
        """Store the copies of a page with their audit records, in one transaction for each tenant."""
        refusals = {row.effect_id: refusal for row in rows if (refusal := why_not_again(row))}
        report = SettleReport(failed=len(refusals), failures=refusals)
        for tenant_id, of_tenant in by_tenant(row for row in rows if row.effect_id not in refusals).items():
            report += self._store_copies(self._store.tenant(tenant_id), of_tenant)
        return report

    def _store_copies(self, tenant: Tenant, rows: Sequence[StoredEffect]) -> SettleReport:
        calls = [copy_of_call(row, self._copy_id(row)) for row in rows]

        def write(opened: OutboxTransaction) -> int:
            duplicates = tenant.effects.enqueue(calls, opened.transaction).duplicates
            for row, call in zip(rows, calls, strict=True):
                if call.task_id not in duplicates:
                    request = replace(self._request, operation=call.task_id)
                    tenant.part(MongoAuditLog).note(
                        AUDIT_CALLED_AGAIN, row.effect_id, request, opened.transaction, new_id=call.task_id
                    )
            return len(calls) - len(duplicates)

        stored = retry_transaction(tenant, self._runtime, write)
        for queue in {call.queue for call in calls}:
            hint_queue(self._runtime.hints, tenant.tenant_id, queue)
        return SettleReport(settled=stored, taken=len(calls) - stored)

    def _existing_copies(self, rows: Sequence[StoredEffect]) -> set[str]:
        keys = [task_key(row.tenant_id, self._copy_id(row)) for row in rows]
        copies = with_retries(self._runtime, partial(rows_by_id, self._store, keys))
        return {copy.task_id for copy in copies}

    def _copy_id(self, row: StoredEffect) -> str:
        name = join_key(row.tenant_id, _first_id(row), self._request.why)
        return self._new_id or str(uuid5(NAMESPACE_OID, name))


def _first_id(task: StoredEffect) -> str:
    """Return the id of the first call. The calls that backfills have repeated count as copies of it too."""
    task_id = task.first_call.task_id
    origin = task.origin
    if origin and task_id == call_id_of(launch_id_of(task.tenant_id, origin, task.cause_trace)):
        return call_id_of(launch_key(task.tenant_id, origin.event_id, origin.sub_id))
    return task_id


def retention_warnings(store: Store, runtime: Runtime, scan: TaskScan, default_retention: timedelta) -> tuple[str, ...]:
    """Return a warning if the scan's range begins before the oldest succeeded tasks that are kept."""
    if scan.since is None:
        return ()
    retentions = _retentions(store, runtime, scan)
    retention = min(retentions.values(), default=default_retention)
    if scan.since >= scan.now - retention - _COMMAND_TIME:
        return ()
    words = [
        "outbox subscriptions backfill",
        scan.subscription or "ID",
        f"--again --since {scan.since:%Y-%m-%dT%H:%M:%S%z}",
    ]
    if scan.until:
        words.append(f"--until {scan.until:%Y-%m-%dT%H:%M:%S%z}")
    if scan.tenant_id:
        words.append(f"--tenant {scan.tenant_id}")
    tasks = "succeeded tasks"
    if len(set(retentions.values())) > 1:
        tasks = f"some succeeded tasks, such as {min(retentions, key=retentions.__getitem__)},"
    left_out = f"{tasks} are kept for {duration_text(retention)}, so the older ones of this range are left out"
    return (f"{left_out}; to repeat all of a subscriber's events, use `{' '.join(words)}`",)


def _retentions(store: Store, runtime: Runtime, scan: TaskScan) -> dict[str, timedelta]:
    """Return the shortest retention of each task that the scan may select. Workers' reports override this process."""
    reported: dict[str, timedelta] = {}
    with suppress(AccessDeniedError):
        for worker in with_retries(runtime, store.workers.all):
            for name, keep in worker.retentions.items():
                reported[name] = min(keep, reported.get(name, keep))
    known = {name: handler.keep for name, handler in handlers_of(runtime.tasks).items()} | reported
    chosen = scan.name or scan.subscription  # A declared subscription has its task's name.
    if chosen is None:
        return known
    names = {chosen} if scan.name or chosen in known else scan.subscribed
    return {name: keep for name, keep in known.items() if name in names}


def with_copies(tenant: Tenant, effect_ids: Iterable[str]) -> set[str]:
    """Return these effect ids, and those of the copies that the audit log has recorded."""
    found: set[str] = set()
    level = set(effect_ids)
    while level:
        found |= level
        copied = tenant.part(MongoAuditLog).subjects([AUDIT_CALLED_AGAIN], level)
        records = [
            record for one in copied for record in tenant.part(MongoAuditLog).rows(code=AUDIT_CALLED_AGAIN, subject=one)
        ]
        new_ids = [str(record.detail["new_id"]) for record in records if "new_id" in record.detail]
        level = {task_key(tenant.tenant_id, new_id) for new_id in new_ids} - found
    return found
