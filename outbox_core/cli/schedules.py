"""`outbox schedules`: the schedules of tasks, and those that publish events."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, options_text, page_options, tenant_command
from outbox_core.cli.output import instant_text, print_json, print_result, print_table
from outbox_core.cli.task_schedules import any_tenant_option, pause, print_schedules, resume, run, show
from outbox_core.common.ids import is_id
from outbox_core.common.terminal import say
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import DefinitiveError, InvalidInputError, ScheduleNotFoundError
from outbox_core.tasks.periodic.store import MongoTaskSchedules

if TYPE_CHECKING:
    from outbox_core.outbox import Outbox

_schedule_id = click.argument("schedule_id", metavar="ID")


@click.group(short_help="List, pause, resume and run periodic tasks.", invoke_without_command=True)
@json_option
@click.pass_context
def schedules(ctx: click.Context, *, as_json: bool) -> None:
    """Operate the schedules of tasks. Without a command, list them.

    They come from `beat_schedule` under `install(app, periodic=True)`, and from `outbox.schedule_task`. `set` creates
    the other kind of schedule, which publishes an event for each occurrence.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_schedules, as_json=as_json)
    elif as_json:
        ctx.default_map = {ctx.invoked_subcommand: {"as_json": True}}


for command in (show, pause, resume, run):
    schedules.add_command(command)


@tenant_command(schedules, "set")
@_schedule_id
@click.argument("cron")
@click.option("--timezone", default="UTC", show_default=True, metavar="ZONE", help="Time zone, such as Europe/Berlin.")
@click.option("--type", metavar="TYPE", help="Event type.  [default: ID]")
@click.option("--data", default="{}", metavar="JSON", help="Event data, as a JSON object.")
@click.option("--catch-up", is_flag=True, help="Publish every missed occurrence, and not only the latest.")
def set_schedule(*, data: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Create or replace a schedule that publishes events. Quote CRON, for example "30 6 * * mon-fri".

    \b
    JSON: {"schedule": {"tenant_id", "schedule_id", "cron", "timezone",
      "type", "data", "catch_up", "next_at", "last_at"}}
    """  # noqa: D301 - click's no-wrap marker
    try:
        parsed = json.loads(data)
    except (ValueError, RecursionError):
        raise InvalidInputError("""--data is not JSON; use for example '{"report": "sales"}'""") from None
    with opened() as outbox:
        schedule = outbox.schedule(data=parsed, **given)
    text = f"{schedule.schedule_id} next publishes an event of type {schedule.type} at {instant_text(schedule.next_at)}"
    print_result({"schedule": asdict(schedule)}, text, as_json=as_json)


@tenant_command(schedules, "list", any_tenant_option)
@page_options()
def list_schedules(*, tenant: str | None, after: str, limit: int, as_json: bool) -> None:
    """List schedules. Times are in UTC. Without --tenant, those that publish events are the default tenant's.

    \b
    JSON: {"task_schedules": [same as `show`], "next_after",
      "schedules": [same as `set`]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        of_tasks = outbox.task_schedules(tenant, after=after, limit=limit + 1)
        found = () if after else outbox.schedules(DEFAULT_TENANT if tenant is None else tenant)
    next_after = of_tasks[limit - 1].schedule_id if len(of_tasks) > limit else ""
    if as_json:
        page = {"task_schedules": [asdict(one) for one in of_tasks[:limit]], "next_after": next_after}
        print_json({"schedules": [asdict(schedule) for schedule in found], **page})
        return
    if of_tasks or not found:
        print_schedules(of_tasks[:limit])
    if next_after:
        say(f"for more, add {options_text(after=next_after)}")
    if found:
        missed = {True: "catch up", False: "latest"}
        print_table(
            ("schedule", "cron", "time zone", "type", "if missed", "last", "next"),
            ((s.schedule_id, s.cron, s.timezone, s.type, missed[s.catch_up], s.last_at, s.next_at) for s in found),
            folds=("schedule", "cron", "type"),
        )


@tenant_command(schedules, "remove", any_tenant_option)
@_schedule_id
def remove_schedule(*, tenant: str | None, schedule_id: str, as_json: bool) -> None:
    """Remove a schedule. What it has stored still runs. An entry of `beat_schedule` returns if a worker has it.

    Without --tenant, ID is a task's schedule in any tenant or the default tenant's schedule of events. If both exist,
    --tenant is required.

    \b
    JSON: {"schedule_id", "changed": true}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        if tenant is None:
            _remove_without_tenant(outbox, schedule_id)
        else:
            _remove_in_tenant(outbox, schedule_id, tenant)
    print_result({"schedule_id": schedule_id, "changed": True}, f"{schedule_id} is removed", as_json=as_json)


def _remove_in_tenant(outbox: Outbox, schedule_id: str, tenant: str) -> None:
    """If the tenant has both kinds, the id means its schedule of events."""
    if _remove_event_schedule(outbox, schedule_id, tenant):
        return
    try:
        of_task = outbox.task_schedule(schedule_id, tenant)
    except ScheduleNotFoundError:
        raise DefinitiveError(f"tenant {tenant} has no schedule {schedule_id!r}") from None
    outbox.store.part(MongoTaskSchedules).remove(of_task.schedule_id)


def _remove_without_tenant(outbox: Outbox, schedule_id: str) -> None:
    try:
        of_task = outbox.task_schedule(schedule_id)
    except ScheduleNotFoundError as error:
        if _remove_event_schedule(outbox, schedule_id, DEFAULT_TENANT):
            return
        raise ScheduleNotFoundError(f"tenant {DEFAULT_TENANT} has no such schedule of events, and {error}") from None
    if any(schedule.schedule_id == schedule_id for schedule in outbox.schedules(DEFAULT_TENANT)):
        raise InvalidInputError(
            f"{schedule_id!r} is both a schedule of events in tenant {DEFAULT_TENANT} "
            f"and a task's schedule in tenant {of_task.tenant_id}; give --tenant. "
            "If that tenant has both, the schedule of events is removed first"
        )
    outbox.store.part(MongoTaskSchedules).remove(of_task.schedule_id)


def _remove_event_schedule(outbox: Outbox, schedule_id: str, tenant: str) -> bool:
    """Return whether it existed. This also removes a damaged schedule, which `outbox.schedules` leaves out."""
    return is_id(schedule_id) and outbox.unschedule(tenant, schedule_id)
