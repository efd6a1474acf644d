"""Prepare a rollback to release 0.7.0, which claims no call that has moved steps to pages."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from outbox_core.admin.dead_letters import SettleReport
from outbox_core.common.ids import split_key
from outbox_core.engine.model.stored_queues import is_paged
from outbox_core.engine.workflows.steps import MAX_STEP_BYTES
from outbox_core.engine.workflows.store.pages import with_pages
from outbox_core.errors import DefinitiveError, TransientError
from outbox_core.operations.replay import with_retries

if TYPE_CHECKING:
    from outbox_core.feature_runtime import Runtime
    from outbox_core.store import Store, TenantStore


def unpage(store: Store, runtime: Runtime) -> SettleReport:
    """Move the steps of unfinished and failed calls back to their documents. `failures` has those that do not fit.

    Each call changes with one write, so this can be interrupted and repeated.
    """
    report = SettleReport()
    for page in store.limit_admin.marked_calls(is_paged):
        for effect_id in (one for effect_ids in page.values() for one in effect_ids):
            tenant_id, *_, task_id = split_key(effect_id)
            try:
                with_retries(runtime, partial(_unpage, store.tenant(tenant_id), task_id))
            except DefinitiveError as error:
                report += SettleReport(failed=1, failures={effect_id: str(error)})
            else:
                report += SettleReport(settled=1)
    return report


def _unpage(tenant: TenantStore, task_id: str) -> None:
    task = tenant.effects.caller(task_id)
    if task is None or not is_paged(task.queue):
        return
    steps = with_pages(tenant.effects.chunks, task.workflow).steps
    if sum(step.size for step in steps.values()) > MAX_STEP_BYTES:
        raise DefinitiveError("release 0.7.0 cannot hold its results; let it finish before the rollback, or cancel it")
    if not tenant.effects.unpage(task, steps):
        raise TransientError(f"task {task_id} has changed while its steps were being moved")
