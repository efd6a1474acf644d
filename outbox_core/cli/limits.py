"""`outbox limits`: list, change and hold rate and concurrency limits."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, required_audit_options, stacked
from outbox_core.cli.output import echo, instant_text, print_fields, print_json, print_result, print_table
from outbox_core.errors import InvalidInputError
from outbox_core.operations.limits.api import parse_values, release_and_describe

if TYPE_CHECKING:
    from outbox_core.operations.limits.reading import LimitSetting, LimitStatus

_tenant_option = click.option("--tenant", metavar="TENANT", help="One tenant of a limit that is per tenant.")
_one_limit = stacked(click.argument("name"), _tenant_option, json_option)


@click.group(short_help="List, change and hold rate and concurrency limits.", invoke_without_command=True)
@_tenant_option
@json_option
@click.pass_context
def limits(ctx: click.Context, *, tenant: str | None, as_json: bool) -> None:
    """Operate limits. Without a command, list them.

    NAME is the name of a Limit, or of a task. Workers apply a change within two seconds.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_limits, tenant=tenant, as_json=as_json)
    else:
        ctx.default_map = {ctx.invoked_subcommand: {"tenant": tenant, "as_json": as_json}}


@limits.command("list")
@_tenant_option
@json_option
def list_limits(*, tenant: str | None, as_json: bool) -> None:
    """List each limit, with its use and its waiting calls.

    \b
    JSON: {"limits": [same as `show`]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.limits(tenant)
    if as_json:
        print_json({"limits": list(map(asdict, found))})
    elif found:
        started = f"started in {found[0].started_within_s} s"
        rows = ((one.name, one.setting.text, one.state, one.running, one.started, one.waiting) for one in found)
        print_table(("limit", "allows", "state", "running", started, "waiting"), rows, folds=("allows", "state"))
    else:
        state = "is per tenant" if tenant else "is known"
        echo(f"no limit {state}; a limit is listed once a worker that defines it has started")


@limits.command()
@_one_limit
def show(*, name: str, tenant: str | None, as_json: bool) -> None:
    """Show a limit, its tasks, and the tenants that are held or overridden. Times are in UTC.

    \b
    JSON: {"limit": {"name", "shared", "per_tenant", "in_code", "running",
      "waiting", "started", "started_within_s", "held_tenants",
      "tasks": [{"name", "running", "waiting"}], "tenants": [same as setting],
      "setting": {"tenant_id", "text", "rate_limit", "burst", "concurrency",
        "held_until", "held_by", "override": {"values", "by", "why", "at"}}}}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        limit = outbox.limit(name, tenant)
    if as_json:
        print_json({"limit": asdict(limit)})
        return
    fields = {
        "limit": limit.name,
        "tenant": tenant,
        "allows": limit.setting.text,
        "in the code": limit.setting.override and limit.in_code,
        "overridden": _override_text(limit.setting),
        "held": _hold_text(limit.setting),
        "held tenants": limit.held_tenants,
        "started": f"{limit.started} in the last {limit.started_within_s} s",
    }
    print_fields((label, value) for label, value in fields.items() if value)
    if limit.tasks:
        echo("")
        print_table(("task", "running", "waiting"), ((one.name, one.running, one.waiting) for one in limit.tasks))
    if limit.tenants:
        echo("")
        rows = ((one.tenant_id, one.text, _override_text(one), _hold_text(one)) for one in limit.tenants)
        print_table(("tenant", "allows", "overridden", "held"), rows, folds=("allows", "overridden", "held"))


@limits.command("set")
@_one_limit
@click.option("--rate-limit", "--rate", metavar="RATE", help="Such as 10/s, 100/m or 500/h, or none.")
@click.option("--burst", metavar="N", help="Calls that may start at once after a quiet time.")
@click.option("--concurrency", metavar="N", help="Calls that may run at a time, or none.")
@required_audit_options
def set_limit(*, name: str, tenant: str | None, by: str, why: str, as_json: bool, **given: str | None) -> None:
    """Override a limit until it is reset, even across deploys. This can also limit a task that has no limit.

    \b
    JSON: {"changed": BOOL, "limit": same as `show`}
    """  # noqa: D301 - click's no-wrap marker
    values = parse_values(given)
    if not values:
        raise InvalidInputError("give --rate-limit, --burst or --concurrency")
    with opened() as outbox:
        changed = outbox.set_limit(name, tenant, by=by, why=why, **values)
        _print_change(outbox.limit(name, tenant), changed=changed, as_json=as_json)


@limits.command()
@_one_limit
@click.option("--for", "duration", required=True, metavar="DURATION", help="Such as 30m.")
@required_audit_options
def hold(*, name: str, tenant: str | None, duration: str, by: str, why: str, as_json: bool) -> None:
    """Start no calls under a limit for a time. Running calls finish. The JSON is the same as for `set`."""
    with opened() as outbox:
        outbox.hold_limit(name, duration, tenant, by=by, why=why)
        _print_change(outbox.limit(name, tenant), changed=True, as_json=as_json)


@limits.command()
@_one_limit
@required_audit_options
def release(*, name: str, tenant: str | None, by: str, why: str, as_json: bool) -> None:
    """End the holds that `hold` or a task's hold_limit() put on a limit. The JSON is the same as for `set`."""
    with opened() as outbox:
        changed, limit = release_and_describe(outbox, name, tenant, by=by, why=why)
        _print_change(limit, changed=changed, as_json=as_json)


@limits.command()
@_one_limit
@required_audit_options
def reset(*, name: str, tenant: str | None, by: str, why: str, as_json: bool) -> None:
    """Return to the values in the code, and end the holds. The JSON is the same as for `set`."""
    with opened() as outbox:
        before = outbox.limit(name, tenant)
        changed = outbox.reset_limit(name, tenant, by=by, why=why)
        after = next((one for one in outbox.limits(tenant) if one.name == before.name), None)
    if after is None:
        print_result({"changed": changed, "limit": None}, f"{before.name} has no limit", as_json=as_json)
    else:
        _print_change(after, changed=changed, as_json=as_json)


def _print_change(limit: LimitStatus, *, changed: bool, as_json: bool) -> None:
    setting = limit.setting
    whose = f" for tenant {setting.tenant_id}" if setting.tenant_id else ""
    parts = [f"{limit.name}{whose} is {'now' if changed else 'unchanged:'} {setting.text}"]
    if setting.held_until:
        parts.append(f"it is held {_hold_text(setting)}")
    if own := [one.tenant_id for one in limit.tenants if one.override not in (None, setting.override)]:
        parts.append(f"these tenants keep their own overrides: {', '.join(own)}")
    print_result({"changed": changed, "limit": asdict(limit)}, "; ".join(parts), as_json=as_json)


def _override_text(setting: LimitSetting) -> str:
    override = setting.override
    return f"at {instant_text(override.at)} by {override.by}: {override.why}" if override else ""


def _hold_text(setting: LimitSetting) -> str:
    return f"until {instant_text(setting.held_until)} by {setting.held_by}" if setting.held_until else ""
