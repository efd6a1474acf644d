"""The commands of `outbox schedules` that apply only to the schedules of tasks."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, required_audit_options, stacked
from outbox_core.cli.output import echo, instant_text, print_fields, print_json, print_result, print_table
from outbox_core.engine.model.effect import DEFAULT_TENANT

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.operations.schedules.reading import TaskSchedule

any_tenant_option = click.option("--tenant", metavar="TENANT", help="Tenant id.  [default: any]")
_one_schedule = stacked(click.argument("name"), any_tenant_option, json_option)


def print_schedules(schedules: Sequence[TaskSchedule]) -> None:
    """Print a table of schedules."""
    if not schedules:
        echo("no schedules; use install(app, periodic=True) or outbox.schedule_task")
        return
    has_tenants = any(one.tenant_id != DEFAULT_TENANT for one in schedules)
    rows = (
        (
            one.name,
            *([one.tenant_id] if has_tenants else []),
            one.task and f"{one.task}({one.arguments})",
            one.when,
            one.source,
            one.state,
            next(iter(one.next_times), None),
            one.occurrences[0].result if one.occurrences else "",
        )
        for one in schedules
    )
    columns = ("schedule", *(["tenant"] if has_tenants else []), "call", "when", "source", "state", "next", "last")
    print_table(columns, rows, folds=("schedule", "call", "when", "last"))
    for one in schedules:
        if one.note:
            echo(f"{one.name}: {one.note}")


def _state_text(schedule: TaskSchedule) -> str:
    """Return a schedule's state with its note. The note of a pause already says that it is paused."""
    if schedule.is_skipping and schedule.state == "paused":
        return schedule.note
    return f"{schedule.state}: {schedule.note}" if schedule.note else schedule.state


@click.command()
@_one_schedule
def show(*, name: str, tenant: str | None, as_json: bool) -> None:
    """Show a task's schedule, with its next times and last results. Times are in UTC.

    \b
    JSON: {"schedule": {"schedule_id", "name", "tenant_id", "source", "state",
      "note", "task", "arguments", "when", "catch_up", "next_times",
      "missed", "merged", "is_skipping", "occurrences": [{"at", "outcome",
      "task_id", "number", "is_manual", "state", "error_class"}]}}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        schedule = outbox.task_schedule(name, tenant)
    if as_json:
        print_json({"schedule": asdict(schedule)})
        return
    fields = {
        "schedule": schedule.name,
        "tenant": "" if schedule.tenant_id == DEFAULT_TENANT else schedule.tenant_id,
        "call": schedule.task and f"{schedule.task}({schedule.arguments})",
        "when": schedule.when,
        "source": schedule.source,
        "state": _state_text(schedule),
        "next": ", ".join(map(instant_text, schedule.next_times)),
        "after an outage": schedule.task and schedule.after_outage,
        "missed so far": schedule.missed,
        "merged so far": schedule.merged,
    }
    print_fields((label, value) for label, value in fields.items() if value)
    if schedule.occurrences:
        echo("")
        rows = ((one.at, one.result, one.task_id) for one in schedule.occurrences)
        print_table(("occurrence", "result", "task id"), rows, folds=("result",))


@click.command()
@_one_schedule
@required_audit_options
def pause(*, name: str, tenant: str | None, by: str, why: str, as_json: bool) -> None:
    """Skip a schedule's occurrences until it is resumed. Calls that are stored already still run.

    \b
    JSON: {"name", "changed": BOOL}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.pause_schedule(name, tenant, by=by, why=why)
    text = f"{name} is paused; its occurrences are skipped" if changed else f"{name} was paused already"
    print_result({"name": name, "changed": changed}, text, as_json=as_json)


@click.command()
@_one_schedule
@required_audit_options
def resume(*, name: str, tenant: str | None, by: str, why: str, as_json: bool) -> None:
    """Continue a paused schedule with its next occurrence.

    \b
    JSON: {"name", "changed": BOOL}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        changed = outbox.resume_schedule(name, tenant, by=by, why=why)
    print_result(
        {"name": name, "changed": changed}, f"{name} {'is resumed' if changed else 'was not paused'}", as_json=as_json
    )


@click.command()
@_one_schedule
@required_audit_options
def run(*, name: str, tenant: str | None, by: str, why: str, as_json: bool) -> None:
    """Call a schedule's task now, even if the schedule is paused. Its next occurrence does not change.

    \b
    JSON: {"name", "task_id"}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        task_id = outbox.run_schedule(name, tenant, by=by, why=why)
    text = f"the task will be called now, with the id {task_id}; `outbox schedules show` has its result"
    print_result({"name": name, "task_id": task_id}, text, as_json=as_json)
