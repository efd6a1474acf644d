"""`outbox schedules`: manage a tenant's cron schedules."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Any

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import default_tenant_option, tenant_command
from outbox_core.cli.output import instant_text, print_json, print_result, print_table
from outbox_core.errors import DefinitiveError, InvalidInputError

_schedule_id = click.argument("schedule_id", metavar="ID")


@click.group(short_help="Append events on a cron schedule.")
def schedules() -> None:
    """Manage schedules. A schedule appends one event per occurrence; subscribe a bot or task to its type."""


@tenant_command(schedules, "set")
@_schedule_id
@click.argument("cron")
@click.option("--timezone", default="UTC", show_default=True, metavar="ZONE", help="Time zone, such as Europe/Berlin.")
@click.option("--type", metavar="TYPE", help="Event type.  [default: ID]")
@click.option("--data", default="{}", metavar="JSON", help="Event data, as a JSON object.")
@click.option("--catch-up", is_flag=True, help="Append missed occurrences instead of skipping them.")
def set_schedule(*, data: str, as_json: bool, **given: Any) -> None:  # noqa: ANN401 - click's options
    """Create or replace a schedule. Quote CRON, for example "30 6 * * mon-fri".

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
    text = f"{schedule.schedule_id} next appends an event of type {schedule.type} at {instant_text(schedule.next_at)}"
    print_result({"schedule": asdict(schedule)}, text, as_json=as_json)


@tenant_command(schedules, "list", default_tenant_option)
def list_schedules(*, tenant: str, as_json: bool) -> None:
    """List schedules. Times are in UTC.

    \b
    JSON: {"schedules": [same as `set`]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.schedules(tenant)
    if as_json:
        print_json({"schedules": [asdict(schedule) for schedule in found]})
        return
    missed = {True: "catch up", False: "skip"}
    print_table(
        ("schedule", "cron", "time zone", "type", "if missed", "last", "next"),
        ((s.schedule_id, s.cron, s.timezone, s.type, missed[s.catch_up], s.last_at, s.next_at) for s in found),
        folds=("schedule", "cron", "type"),
    )


@tenant_command(schedules, "remove")
@_schedule_id
def remove_schedule(*, tenant: str, schedule_id: str, as_json: bool) -> None:
    """Remove a schedule. Its events and their effects remain.

    \b
    JSON: {"schedule_id", "changed": true}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        if not outbox.unschedule(tenant, schedule_id):
            raise DefinitiveError(f"tenant {tenant} has no schedule {schedule_id!r}")
    print_result({"schedule_id": schedule_id, "changed": True}, f"{schedule_id} is removed", as_json=as_json)
