"""Decide which failed work an operator's retry must leave failed.

A dry run and the retry itself use the same review, so a count promises nothing that the retry then refuses.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.revocations import applies
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.run.runnable import is_stored_call_expired
from outbox_core.engine.workflows.steps import MAX_SIGNAL_BYTES, MAX_SIGNALS, Signal
from outbox_core.engine.workflows.store.pages import lost_signal_pages, with_paged_steps
from outbox_core.errors import InvalidInputError
from outbox_core.operations.acceptance import preview_acceptance
from outbox_core.operations.despite import Callers, RetryReview, despite_flags
from outbox_core.operations.explain.steps import positions_from
from outbox_core.operations.started_calls import restart_problem
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.unsubscribed import unsubscribed
from outbox_core.tasks.display import name_mask
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Store, Tenant

_LISTED = 10


@dataclass(frozen=True, slots=True)
class Retry:
    """A request to retry work of one tenant. `by_filter` means that nobody has named that work."""

    store: Tenant
    request: OperatorRequest
    by_filter: bool

    def review(self, rows: Iterable[StoredEffect]) -> tuple[SettleReport, dict[str, RetryReview]]:
        """Return the refusals and warnings, and by their ids the reviews of the tasks that are otherwise fit."""
        failed = [with_paged_steps(self.store, row) for row in rows if row.state == State.FAILED]
        tasks = [row for row in failed if row.is_task or row.is_match]
        unfit = unsubscribed(self.store, failed, self._is_forgotten) | self._unfit(tasks)
        callers = Callers(self.store)
        fit = (row for row in tasks if row.effect_id not in unfit)
        reviews = {row.effect_id: RetryReview(self.store, row, self.request, callers) for row in fit}
        report = SettleReport(failed=len(unfit), failures=unfit)
        return sum((review.report() for review in reviews.values()), report), reviews

    def _unfit(self, tasks: Sequence[StoredEffect]) -> dict[str, str]:
        """Return, by their ids, why some of these tasks cannot run again."""
        if not tasks:
            return {}
        request = self.request
        effects = self.store.part(MongoAdministeredEffects)
        revocations = effects.revocation_times([row.call_key for row in tasks]) if self.by_filter else {}
        now = effects.estimated_now()
        first_forgotten = 0 if request.from_start else min(request.step_positions, default=math.inf)
        is_restart = request.from_start or request.from_step
        unfit = {}
        for row in tasks:
            without_steps = StoredEffect({"_id": row.effect_id, "created_at": row.created_at, "message": row.message})
            signals = self.forgotten_signals(row).values()
            if row.undone_by:
                unfit[row.effect_id] = "it was undone, so it cannot run again; cancel it, and call the task again"
            elif name := self._forgotten_for_undo(row):
                unfit[row.effect_id] = f"its undo needs the result of step {name!r}; retry it as it is, or cancel it"
            elif any(one.last >= first_forgotten for one in lost_signal_pages(row)):
                unfit[row.effect_id] = "its signals may be in a lost page; cancel it, and call the task again"
            elif len(signals) > MAX_SIGNALS or sum(len(signal.value) for signal in signals) > MAX_SIGNAL_BYTES:
                unfit[row.effect_id] = "it has read too many signals to read them again; retry it from a later step"
            elif is_stored_call_expired(without_steps if request.from_start else row, now):
                unfit[row.effect_id] = "it has expired, so it would not run; cancel it, and call the task again"
            elif applies(revocations.get(row.call_key), row.created_at):
                unfit[row.effect_id] = "it was revoked; cancel it, or retry it by its id"
            elif is_restart and (problem := restart_problem(self.store, row, request.step_positions)):
                unfit[row.effect_id] = problem
        return unfit

    def _is_forgotten(self, position: str) -> bool:
        """Return whether the request would forget the step at a position."""
        positions = self.request.step_positions
        return self.request.from_start or (position.isdecimal() and bool(positions) and int(position) >= positions[0])

    def _forgotten_for_undo(self, task: StoredEffect) -> str:
        """Return the name of a finished step that the request would forget, although its work has an undo."""
        undone = {undo.step_key for undo in task.undos}
        steps = [step for at, step in task.steps.items() if self._is_forgotten(at)]
        return name_mask(task)(next((one.name for one in steps if one.value and (one.name, one.number) in undone), ""))

    def forgotten_signals(self, task: StoredEffect) -> dict[int, Signal]:
        """Return the signals that have moved to the steps which the request would forget, by position."""
        steps = (step for at, step in task.steps.items() if self._is_forgotten(at))
        positions = {step.signal_position for step in steps if step.holds_signal}
        return {
            int(at): Signal(one.signal_id, one.name, one.value, one.at, one.is_question)
            for at, one in task.signals.items()
            if at in positions and at.isdecimal()
        }


def survey(
    store: Store, pages: Iterable[Sequence[StoredEffect]], request: OperatorRequest, *, by_filter: bool
) -> SettleReport:
    """Return the refusals and warnings of a retry, before it changes anything.

    Its `settled` is negative, so that adding it to a count of the selected work takes the refused work out.
    Raises InvalidInputError if `despite` names a step that none of the tasks has finished.
    """
    report = SettleReport()
    unknown = set(request.despite)

    def retried() -> Iterator[list[StoredEffect]]:
        nonlocal report
        for retry, rows in _retries(store, pages, request, by_filter=by_filter):
            refused, reviews = retry.review(rows)
            report += refused
            for row in rows if unknown else ():
                unknown.difference_update((reviews.get(row.effect_id) or RetryReview(retry.store, row)).names)
            yield [row for row in rows if request.accept_changes and row.effect_id not in refused.failures]

    accepted = preview_acceptance(store, retried())
    if unknown:
        needed = f"; the retry needs {despite_flags(report.needs_despite[:_LISTED])}" if report.needs_despite else ""
        raise InvalidInputError(f"despite: no selected failed task has finished a step {min(unknown)!r}{needed}")
    return replace(report, settled=-report.failed, warnings=report.warnings + accepted.warnings)


def _retries(
    store: Store, pages: Iterable[Sequence[StoredEffect]], request: OperatorRequest, *, by_filter: bool
) -> Iterator[tuple[Retry, list[StoredEffect]]]:
    """Yield the work that is reviewed together. A retry from a step has other positions for each task."""
    for page in pages:
        for tenant_id, rows in by_tenant(page).items():
            tenant = store.tenant(tenant_id)
            if not request.from_step:
                yield Retry(tenant, request, by_filter), rows
                continue
            for row in rows:
                if positions := positions_from(with_paged_steps(tenant, row), request.from_step):
                    yield Retry(tenant, replace(request, step_positions=positions), by_filter), [row]
