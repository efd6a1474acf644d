"""End a task's sleep now, or let its wait for a signal time out now.

One audited write moves the end of the stored wait to the present, and makes the task due. Its next run then finds a
wait whose time has come, so the rules for signals, `close` and `step.now()` are those of any other timeout.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.events.transaction import retry_transaction
from outbox_core.operations.explain.steps import waiting_step
from outbox_core.tasks.states import task_state
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

_MOVED_ON = "it has run since it was selected, and may be in another wait; look at it again"


@dataclass(frozen=True, slots=True)
class WaitEnder:
    """Ends the waits that began before `as_of`. With `dry_run`, it only counts them."""

    store: Store
    runtime: Runtime
    request: OperatorRequest
    as_of: datetime
    dry_run: bool

    def change(self, rows: Sequence[StoredEffect]) -> SettleReport:
        """End the waits of a page of tasks. `failures` says why the others are unchanged."""
        now = self.store.maintenance.estimated_now()
        failures = {row.effect_id: problem for row in rows if (problem := self._end(row, now))}
        return SettleReport(settled=len(rows) - len(failures), failed=len(failures), failures=failures)

    def _end(self, task: StoredEffect, now: datetime) -> str:  # noqa: PLR0911 - one return for each refusal
        """End a task's wait and return "", or return why that is not possible."""
        found = waiting_step(task) if task.is_unfinished else None
        if found is None:
            return f"it is not in a sleep or a wait for a signal; its state is {task_state(task, now)}"
        position, step = found
        if step.kind == StepKind.CALL:
            return "it waits for the tasks that it has called; let them finish, or cancel them"
        if step.kind == StepKind.RECEIVE and step.until is None:
            return "its `receive` has no timeout, so its code expects a signal; send one"
        if task.is_revoked:
            return "it has been cancelled, so it will not continue"
        if task.open_wait and task.open_wait.held_at:
            return "its workflow has changed, and its runs do not reach the wait; `outbox tasks show` says what to do"
        if step.began and step.began >= self.as_of:
            return _MOVED_ON
        if step.until and step.until <= now:
            return "its wait is over already; `outbox tasks show` says why it has not continued"
        if self.dry_run:
            return ""
        tenant = self.store.tenant(task.tenant_id)
        end = tenant.part(MongoAdministeredEffects).end_wait
        if not retry_transaction(tenant, self.runtime, lambda tx: end(tx.transaction, task, position, self.request)):
            return _MOVED_ON
        hint_queue(self.runtime.hints, task.tenant_id, str(task.queue))
        return ""
