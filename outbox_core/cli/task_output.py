"""The text that `outbox tasks` prints."""

from __future__ import annotations

import textwrap
from dataclasses import asdict, replace
from datetime import timedelta
from math import ceil
from typing import TYPE_CHECKING

from outbox_core.cli.explain import action_text, step_lines
from outbox_core.cli.options import options_text
from outbox_core.cli.output import counted, echo, print_table
from outbox_core.common.ids import is_built_in
from outbox_core.common.tags import tag_entries
from outbox_core.common.terminal import say
from outbox_core.engine.model.effect import DEFAULT_TENANT, TASK
from outbox_core.engine.model.workers import node_name
from outbox_core.operations.explain.history import moment, run_end, span
from outbox_core.tasks.scan import UNKNOWN_PLACE
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.cli.task_filter import TaskFilter
    from outbox_core.engine.model.workers import Worker
    from outbox_core.operations.explain.model import AttemptSummary
    from outbox_core.operations.tasks.detail import TaskDetail
    from outbox_core.operations.tasks.errors import ErrorGroups
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.operations.tasks.summary import TaskFigures, TaskSummary

_ALWAYS_COUNTED = (TaskState.WAITING, TaskState.RUNNING, TaskState.RETRYING, TaskState.FAILED)
_ALSO_COUNTED = (TaskState.SCHEDULED, TaskState.SUSPENDED, TaskState.PAUSED)
_BARS = "▁▂▃▄▅▆▇█"
_CHART_WIDTH = 10
_STEPS_SHOWN = 20


def print_summary(summary: TaskSummary, workers: Sequence[Worker], default_queue: str) -> None:
    """Print the stored tasks and the recent runs of each name and queue."""
    names = [(one.key, one) for one in summary.by_name if one.failed or one.errors or not is_built_in(one.key)]
    queues = [(f"queue {one.key or default_queue}", one) for one in summary.by_queue]
    rows = [*names, *queues]
    _print_stored_counts(rows, summary.total)
    _print_recent_runs(rows, summary.minutes)
    if not summary.exact:
        echo("Counting stopped early where a number ends in +.")
    alive = [worker for worker in workers if worker.alive]
    consuming = [worker for worker in alive if worker.queues]
    processes = sum(worker.concurrency for worker in consuming)
    capacity = f", running up to {counted(processes, 'task')}" if consuming else ""
    echo(f"\n{counted(len(consuming), 'live worker')}{capacity}.")
    if stopping := len(alive) - len(consuming):
        echo(f"{counted(stopping, 'other worker')} shutting down, or without a queue.")
    for queue in summary.by_queue:
        if consuming and queue.waiting and not any(worker.consumes(queue.key) for worker in consuming):
            echo(f"No worker consumes the queue {queue.key or default_queue}.")


def _print_stored_counts(rows: Sequence[tuple[str, TaskFigures]], total: TaskFigures) -> None:
    if not rows:
        echo("No task is unfinished or failed, and none ran in this period.")
        return
    states = [*_ALWAYS_COUNTED, *(state for state in _ALSO_COUNTED if getattr(total, state))]
    lines = []
    for label, figures in rows:
        counts = [getattr(figures, state) for state in states]
        more = "" if figures.exact else "+"
        lines.append((label, *(f"{count:,}{more}" if count else "-" for count in counts)))
    print_table(("now", *states), lines)


def _print_recent_runs(rows: Sequence[tuple[str, TaskFigures]], minutes: int) -> None:
    lines = []
    for label, figures in rows:
        has_run = figures.succeeded or figures.errors or figures.run_p50 is not None
        if has_run:
            errors = f"{figures.errors:,}" if figures.errors else "-"
            wait = _percentiles(figures.wait_p50, figures.wait_p95)
            run = _percentiles(figures.run_p50, figures.run_p95)
            lines.append((label, f"{figures.runs:,}", errors, wait, run, _chart(figures.chart)))
    if not lines:
        return
    echo("")
    period = f"last {span(timedelta(minutes=minutes))}"
    print_table((period, "runs", "errors", "wait", "run", "chart"), lines)
    echo("Wait and run times are the median and the 95th percentile.")


def _percentiles(median: float | None, high: float | None) -> str:
    return "-" if median is None or high is None else f"{_short(median)}/{_short(high)}"


def _short(seconds: float) -> str:
    return f"{1_000 * seconds:.0f}ms" if seconds < 1 else span(timedelta(seconds=seconds)).replace(" ", "")


def _chart(periods: Sequence[tuple[int, int]]) -> str:
    """Draw the ended runs, oldest first. A dot means none."""
    width = len(periods) // _CHART_WIDTH
    runs = [sum(map(sum, periods[start : start + width])) for start in range(0, len(periods), width)]
    return "".join(_BARS[ceil(len(_BARS) * count / max(runs)) - 1] if count else "·" for count in runs)


def print_tasks(tasks: Sequence[StoredTask], now: datetime, workers: Sequence[Worker]) -> None:
    """Print a list of tasks. A column that no task needs is left out."""
    columns: dict[str, Sequence[object]] = {
        "id": [task.task_id if task.kind == TASK else task.effect_id for task in tasks],
        "state": [", ".join(task.state_labels) for task in tasks],
        "when": [_when(task, now) for task in tasks],
        "retries": [task.retries or "" for task in tasks],
        "call": [f"{task.name}({task.arguments})" for task in tasks],
        "where": [_where(task, workers) for task in tasks],
        "progress": [_progress(task) for task in tasks],
        "error": [_error(task) for task in tasks],
    }
    used = {title: cells for title, cells in columns.items() if any(cells)}
    if tasks:
        print_table(list(used), zip(*used.values(), strict=True), folds=("call", "where", "progress", "error"))


def _progress(task: StoredTask) -> str:
    if task.held_at:
        return f"{task.waits_for}, but its run reached {task.held_at}"
    return "; ".join(filter(None, (task.progress, task.waits_for)))


def _error(task: StoredTask) -> str:
    return f"in step {task.error_step!r}: {task.error}" if task.error_step else task.error


def _where(task: StoredTask, workers: Sequence[Worker]) -> str:
    places = {
        "worker": node_name(workers, task.worker) if task.state is TaskState.RUNNING else "",
        "queue": task.queue,
        "tenant": "" if task.tenant_id == DEFAULT_TENANT else task.tenant_id,
    }
    return ", ".join(f"{kind} {name}" for kind, name in places.items() if name)


def _when(task: StoredTask, now: datetime) -> str:
    if task.finished_at:
        return f"{span(now - task.finished_at)} ago"
    if task.state is TaskState.RUNNING:
        return f"for {span(task.run_time or timedelta(0))}"
    if task.due_at is None:
        return "no timeout"
    if task.state is TaskState.SUSPENDED and task.due_at > now:
        left = span(task.due_at - now)
        return f"next try in {left}" if task.held_at else f"up to {left} more"
    return f"in {span(task.due_at - now)}" if task.due_at > now else f"for {span(now - task.due_at)}"


def print_errors(found: ErrorGroups, filters: TaskFilter) -> None:
    """Print each cause with an example, and the options that select its tasks."""
    if not found.groups:
        say("no matching task has failed or is retrying" if filters.given else "no task has failed or is retrying")
    for group in found.groups:
        counts = {"failed": group.failed, "retrying": group.retrying}
        place = "" if group.error_at == UNKNOWN_PLACE else f" at {group.error_at}"
        own = replace(filters, name=group.name, error=group.error, error_at=group.error_at)
        echo(f"{group.error} in {group.name}{place}")
        echo(f"  tasks    {', '.join(f'{count:,} {state}' for state, count in counts.items() if count)}")
        echo(f"  when     first {span(found.now - group.first_at)} ago, last {span(found.now - group.last_at)} ago")
        if example := group.example:
            echo(f"  example  {example.task_id} ({example.arguments})")
            echo(f"           {_error(example)}")
            if example.undone:
                echo("           It was undone, so it can be cancelled but not retried.")
        for message in group.messages if len(group.messages) > 1 else ():
            echo(f"  message  {counted(message.tasks, 'task')}: {message.error}")
        if group.with_other_messages:
            echo(f"  message  {group.with_other_messages:,} more may have other messages")
        echo(f"  select   {options_text(**asdict(own))}\n")
    if found.more:
        say(f"{counted(found.more, 'smaller group')} not shown; raise --limit")
    if found.groups:
        say("pass a group's options to `outbox tasks list`, `retry`, `run` or `cancel`")


def print_detail(detail: TaskDetail, workers: Sequence[Worker], default_queue: str) -> None:
    """Print a task's state, the reasons for it, and its history."""
    task = detail.task
    explanation = detail.explanation
    fields = [
        ("id", task.task_id),
        ("call", f"{task.name}({detail.arguments})"),
        ("state", detail.status),
        *(("because", reason) for reason in detail.reasons),
        ("undo", detail.undo_status),
        ("raised at", "" if task.error_at == UNKNOWN_PLACE else task.error_at),
        ("progress", task.progress),
        ("version", str(task.version or "")),
        ("result", detail.result),
        ("batch", task.batch),
        ("event", task.event_id),
        ("subscription", task.subscription),
        ("queue", task.queue or default_queue),
        ("tenant", "" if task.tenant_id == DEFAULT_TENANT else task.tenant_id),
        *(("tag", entry) for entry in tag_entries(task.tags)),
        *(("limit", charge.text()) for charge in detail.limits),
        ("called", _moment(task.created_at, detail.now)),
        ("deadline", _moment(task.deadline, detail.now)),
        *(("operator", action_text(action)) for action in explanation.asked),
    ]
    print_table(("", ""), ((name, value) for name, value in fields if value))
    if explanation.row and explanation.row.tries:
        echo("")
        runs = (
            (
                f"{span(detail.now - run.claimed_at)} ago" if run.claimed_at else "",
                _took(run, detail.now),
                node_name(workers, run.worker),
                f"{run_end(run)}: {run.error}" if run.error else run_end(run),
            )
            for run in explanation.row.tries
        )
        print_table(("run", "took", "worker", "outcome"), runs, folds=("outcome",))
    if steps := list(step_lines(explanation, _STEPS_SHOWN)):
        echo("\n" + "\n".join(steps))
    if detail.replaced:
        echo("\nearlier calls with this id, which were replaced:")
        calls = (
            (call.number, call.name, moment(call.called_at), moment(call.replaced_at), f"{call.steps:,}")
            for call in detail.replaced
        )
        print_table(("number", "task", "called", "replaced", "steps"), calls)
    if detail.log:
        echo(f"\nlast log lines of the failed run (UTC):\n{textwrap.indent(detail.log, '  ')}")
    if detail.traceback:
        echo(f"\n{detail.traceback.rstrip()}")


def _took(run: AttemptSummary, now: datetime) -> str:
    if run.took is not None:
        return span(run.took)
    return span(now - run.claimed_at) if run.claimed_at else ""


def _moment(at: datetime | None, now: datetime) -> str:
    if at is None:
        return ""
    distance = f"in {span(at - now)}" if at > now else f"{span(now - at)} ago"
    return f"{distance}, at {at:%Y-%m-%d %H:%M:%SZ}"
