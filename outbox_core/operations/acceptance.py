"""Say what tasks will do once an operator has accepted their changes.

Only a run can tell whether the new code reaches a task's wait. What is stored is the place at which the last run was
stopped, so that is what the next run does first.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.workflows.paths import END
from outbox_core.operations.explain.steps import describe_signals, unread_signals
from outbox_core.operations.started_calls import acceptance_warnings
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.unsubscribed import refuse_early_runs
from outbox_core.tasks.display import name_mask, one_line

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

_LISTED = 10
_FULLY_READ = 200
"""The signals that wait outside a task's document take commands of their own, so they are read for this many tasks."""


def preview_acceptance(store: Store, pages: Iterable[Sequence[StoredEffect]]) -> SettleReport:
    """Count the tasks as `settled`, with `warnings` that say what they will run and name their unread signals.

    The work that a worker would drop is counted as `failed` instead.
    """
    count = 0
    refused = SettleReport()
    lines: Counter[tuple[str, str]] = Counter()
    started_calls: dict[str, None] = {}
    for page in pages:
        reports = [refuse_early_runs(store.tenant(tenant_id), rows) for tenant_id, rows in by_tenant(page).items()]
        refused = sum(reports, refused)
        dropped = {effect_id for report in reports for effect_id in report.failures}
        tasks = [row for row in page if row.effect_id not in dropped]
        started_calls |= dict.fromkeys(acceptance_warnings(tasks))
        for task in tasks:
            count += 1
            if not (task.is_task and task.version):
                continue
            is_read = count <= _FULLY_READ
            signals = unread_signals(store.tenant(task.tenant_id), task)[0] if is_read else describe_signals(task)
            lines[task.name, _next_run(task) + _unread({signal.name for signal in signals}, task)] += 1
    warnings = [
        f"{calls:,} {'call' if calls == 1 else 'calls'} of {one_line(name)} {text}"
        for (name, text), calls in lines.most_common(_LISTED)
    ]
    if len(lines) > _LISTED:
        others = sum(calls for _, calls in lines.most_common()[_LISTED:])
        warnings.append(f"{others:,} more are at other places; narrow the selection to see what they will run")
    return refused + SettleReport(settled=count, warnings=(*warnings, *started_calls))


def _next_run(task: StoredEffect) -> str:
    wait = task.open_wait
    if wait is None:
        return "will run each step of the new code that has not finished under its current name"
    label = repr(name_mask(task)(wait.label))
    if wait.held_at == END:
        return f"will end without returning to the wait {label}"
    first = f"will go on with {name_mask(task)(wait.held_at)}" if wait.held_at else "will run the new code"
    return f"{first}, and will return to the wait {label} only if the new code still reaches it"


def _unread(names: set[str], task: StoredEffect) -> str:
    if not names:
        return ""
    listed = ", ".join(map(repr, sorted(names)[:_LISTED])) + (" and others" if len(names) > _LISTED else "")
    is_ending = task.open_wait is not None and task.open_wait.held_at == END
    fate = "this run will not read them" if is_ending else "they are read only if the new code waits for them"
    return f"; there are unread signals named {listed}, and {fate}"
