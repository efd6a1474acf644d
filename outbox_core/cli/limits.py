"""`outbox limits`: list, change and hold rate and concurrency limits."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TypedDict, Unpack

import click

from outbox_core.cli.bulk import confirm_shortening
from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option, options_text, required_audit_options, stacked
from outbox_core.cli.output import (
    echo,
    instant_text,
    print_fields,
    print_json,
    print_result,
    print_table,
)
from outbox_core.common.terminal import say
from outbox_core.errors import InvalidInputError, LimitNotFoundError
from outbox_core.operations.limits.api import longer_hold, parse_values, release_and_describe
from outbox_core.operations.limits.describing import describe_wait

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.operations.limits.reading import KeyUse, LimitSetting, LimitStatus


class _Part(TypedDict):
    tenant: str | None
    key: str | None
    key_digest: str | None


_part_options = stacked(
    click.option("--tenant", metavar="TENANT", help="One tenant of a limit that is per tenant."),
    click.option("--key", metavar="KEY", help="One key of a limit that is per key. '' is the key None."),
    click.option("--key-digest", metavar="DIGEST", help="Instead of --key, for a key that is shown as its digest."),
)
_one_limit = stacked(click.argument("name"), _part_options, json_option)
_LISTED_KEYS = 3
_SAMPLE_NOTE = "The busiest were chosen from a sample of the calls, so a busier one may be missing."


@click.group(short_help="List, change and hold rate and concurrency limits.", invoke_without_command=True)
@_part_options
@json_option
@click.pass_context
def limits(ctx: click.Context, /, *, as_json: bool, **part: Unpack[_Part]) -> None:
    """Operate limits. Without a command, list them.

    NAME is the name of a Limit, or of a task. A task's name selects its only limit, or else its own rate_limit and
    concurrency. Workers apply a change within two seconds. If a change is interrupted, run it again.
    """
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_limits, as_json=as_json, **part)
    else:
        ctx.default_map = {ctx.invoked_subcommand: {"as_json": as_json, **part}}


@limits.command("list")
@_part_options
@json_option
def list_limits(*, as_json: bool, **part: Unpack[_Part]) -> None:
    """List each limit, with its use, its waiting calls and its busiest keys.

    \b
    JSON: {"limits": [same as `show`]}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        found = outbox.limits(**part)
    if as_json:
        print_json({"limits": list(map(asdict, found))})
    elif found:
        started = f"started in {found[0].started_within_s} s"
        if all(one.started_is_minimum for one in found):
            started += ", at least"
        rows = (
            (one.name, one.setting.text, one.state, one.running, _started(one), one.waiting, one.in_progress_text)
            for one in found
        )
        _print_uses(found, ("limit", "allows", "state", "running", started, "waiting"), rows)
        if causes := [(one.name, cause) for one in found if (cause := one.waiting_for(found))]:
            echo("")
            print_table(("limit", "its calls wait for"), causes, folds=("its calls wait for",))
        if keyed := [one for one in found if one.per_key and one.busiest]:
            _print_busiest_keys(keyed)
    else:
        has_key = part["key"] is not None or part["key_digest"]
        divisions = filter(None, [part["tenant"] and "tenant", has_key and "key"])
        state = f"is per {' and '.join(divisions)}" if part["tenant"] or has_key else "is known"
        echo(f"no limit {state}; a limit is listed once a worker that defines it has started")


def _print_uses(found: Sequence[LimitStatus], columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table whose rows end with the calls in progress. That column is left out unless a limit counts them."""
    if any(one.in_progress is not None for one in found):
        columns = (*columns, "in progress")
    print_table(columns, (row[: len(columns)] for row in rows), folds=("allows", "state", "busiest"))


def _started(limit: LimitStatus) -> str:
    is_cut_short = limit.started_is_minimum and not limit.setting.whose
    return f"{limit.started}{'+' * is_cut_short}"


def _print_busiest_keys(found: Sequence[LimitStatus]) -> None:
    rows = [(one.name, use.setting.whose, *_use_cells(use)) for one in found for use in one.busiest[:_LISTED_KEYS]]
    echo("")
    _print_uses(found, ("limit", "busiest", "running", "waiting", "debt", "next start"), rows)
    if any(one.busiest_is_sample for one in found):
        echo(_SAMPLE_NOTE)


def _use_cells(use: KeyUse) -> tuple[object, ...]:
    waiting = f"{use.waiting}{'+' * use.has_more}"
    return use.running, waiting, use.setting.debt_text, use.setting.next_start_at, use.in_progress


@limits.command()
@_one_limit
@click.option("--after", default="", metavar="CURSOR", help="Show the next page of overrides.")
def show(*, name: str, after: str, as_json: bool, **part: Unpack[_Part]) -> None:
    """Show a limit, its tasks, its busiest tenants or keys, and those that are held or overridden. Times are in UTC.

    A count that ends in + is a minimum. So are the recent starts of one tenant or key.

    \b
    JSON: {"limit": {"name", "shared", "per_tenant", "per_key", "in_code",
      "running", "waiting", "started", "started_within_s",
      "started_is_minimum", "held_tenants", "held_keys",
      "in_progress": N or null, "in_progress_is_minimum",
      "tasks": [{"name", "running", "waiting"}],
      "busiest": [{"setting", "running", "waiting", "has_more",
        "in_progress"}],
      "busiest_is_sample", "tenants": [same as setting],
      "keys": [same as setting], "next_after": CURSOR or null,
      "setting": {"tenant_id", "key", "key_digest", "text", "rate_limit",
        "burst", "concurrency", "debt", "debt_s", "next_start_at",
        "held_until", "held_by", "override": {"values", "by", "why", "at"}}}}
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox:
        limit = outbox.limit(name, **part, after=after)
        cause = "" if as_json else describe_wait(outbox.store, outbox.runtime, limit)
    if as_json:
        print_json({"limit": asdict(limit)})
        return
    _print_summary(limit, cause)
    if not after:
        _print_use(limit)
    _print_controlled(limit)
    if limit.next_after:
        options = options_text(tenant=part["tenant"], after=limit.next_after)
        say(f"There are more overrides: outbox limits show {limit.name} {options}")


def _print_summary(limit: LimitStatus, cause: str) -> None:
    setting = limit.setting
    fields = {
        "limit": limit.name,
        "tenant": setting.tenant_id,
        "key": setting.key is not None and setting.key_label,
        "key digest": setting.key_digest,
        "allows": setting.text,
        "in the code": setting.override and limit.in_code,
        "overridden": _override_text(setting),
        "limit held": _hold_text(setting),
        "limit held for tenants": limit.held_tenants,
        "limit held for keys": limit.held_keys,
        "debt": setting.debt and f"{setting.debt_text} beyond the burst; `reset` forgives it",
        "next start": setting.next_start_at,
        "calls wait for": cause,
        "started": limit.started_text,
        "in progress": limit.in_progress_text,
    }
    print_fields((label, value) for label, value in fields.items() if value)


def _print_use(limit: LimitStatus) -> None:
    if limit.tasks:
        echo("")
        print_table(("task", "running", "waiting"), ((one.name, one.running, one.waiting) for one in limit.tasks))
    if limit.busiest:
        echo("")
        rows = ((use.setting.whose, *_use_cells(use)) for use in limit.busiest)
        _print_uses([limit], ("busiest", "running", "waiting", "debt", "next start"), rows)
    if limit.busiest_is_sample:
        echo(_SAMPLE_NOTE)


def _print_controlled(limit: LimitStatus) -> None:
    columns = ("allows", "overridden", "limit held")
    if limit.tenants:
        echo("")
        print_table(("tenant", *columns), ((one.tenant_id, *_cells(one)) for one in limit.tenants), folds=columns)
    if limit.keys:
        echo("")
        rows = ((one.whose.removeprefix("key "), *_cells(one)) for one in limit.keys)
        print_table(("key", *columns), rows, folds=("key", *columns))


def _cells(setting: LimitSetting) -> tuple[str, str, str]:
    return setting.text, _override_text(setting), _hold_text(setting)


@limits.command("set")
@_one_limit
@click.option("--rate-limit", "--rate", metavar="RATE", help="Such as 10/s, 100/m or 500/h, or none.")
@click.option("--burst", metavar="N", help="Calls that may start at once after a quiet time.")
@click.option("--concurrency", metavar="N", help="Calls that may run at a time, or none.")
@required_audit_options
def set_limit(*, name: str, by: str, why: str, as_json: bool, **given: str | None) -> None:
    """Override a limit until it is reset, even across deploys. This can also limit a task that has no limit.

    \b
    JSON: {"changed": BOOL, "limit": same as `show`}
    """  # noqa: D301 - click's no-wrap marker
    part = _Part(tenant=given.pop("tenant"), key=given.pop("key"), key_digest=given.pop("key_digest"))
    values: dict[str, Any] = parse_values(given)
    if not values:
        raise InvalidInputError("give --rate-limit, --burst or --concurrency")
    with opened() as outbox:
        changed = outbox.set_limit(name, by=by, why=why, **part, **values)
        _print_change(outbox.limit(name, **part), changed=changed, as_json=as_json)


@limits.command()
@_one_limit
@click.option("--for", "duration", required=True, metavar="DURATION", help="Such as 30m.")
@click.option("--yes", "-y", is_flag=True, help="Shorten a longer hold without asking.")
@required_audit_options
def hold(*, name: str, duration: str, yes: bool, by: str, why: str, as_json: bool, **part: Unpack[_Part]) -> None:
    """Start no calls under a limit for a time. Running calls finish. The JSON is the same as for `set`."""
    with opened() as outbox:
        confirm_shortening("that hold", longer_hold(outbox, name, part, duration), yes=yes)
        outbox.hold_limit(name, duration, **part, by=by, why=why)
        _print_change(outbox.limit(name, **part), changed=True, as_json=as_json)


@limits.command()
@_one_limit
@required_audit_options
def release(*, name: str, by: str, why: str, as_json: bool, **part: Unpack[_Part]) -> None:
    """End the holds that `hold` or a task's hold_limit() put on a limit. The JSON is the same as for `set`."""
    with opened() as outbox:
        changed, limit = release_and_describe(outbox, name, part, by=by, why=why)
        _print_change(limit, changed=changed, as_json=as_json)


@limits.command()
@_one_limit
@required_audit_options
def reset(*, name: str, by: str, why: str, as_json: bool, **part: Unpack[_Part]) -> None:
    """Return to the values in the code, end the holds, and forgive debts. The JSON is the same as for `set`."""
    after = None
    with opened() as outbox:
        changed = outbox.reset_limit(name, **part, by=by, why=why)
        with suppress(LimitNotFoundError, InvalidInputError):  # Only the removed override may have named it.
            after = outbox.limit(name, **part)
    if after and (after.in_code != "unlimited" or after.state != "active"):
        _print_change(after, changed=changed, as_json=as_json)
    else:
        is_whole = all(value is None for value in part.values())
        text = f"{name} has no limit" if is_whole else f"the unused override of {name} is removed"
        print_result({"changed": changed, "limit": None}, text, as_json=as_json)


def _print_change(limit: LimitStatus, *, changed: bool, as_json: bool) -> None:
    setting = limit.setting
    whose = f" for {setting.whose}" if setting.whose else ""
    parts = [f"{limit.name}{whose} is {'now' if changed else 'unchanged:'} {setting.text}"]
    if setting.held_until:
        parts.append(f"the limit is held {_hold_text(setting)}")
    if setting.debt:
        parts.append(f"it has a debt of {setting.debt_text}, and waits until {instant_text(setting.next_start_at)}")
    not_own = (None, setting.override)
    if own := [one.tenant_id for one in limit.tenants if one.override not in not_own]:
        parts.append(f"these tenants keep their own overrides: {', '.join(own)}{', ...' * bool(limit.next_after)}")
    if any(one.override not in not_own for one in limit.keys):
        parts.append("some keys keep their own overrides, which `outbox limits show` lists")
    print_result({"changed": changed, "limit": asdict(limit)}, "; ".join(parts), as_json=as_json)


def _override_text(setting: LimitSetting) -> str:
    override = setting.override
    return f"at {instant_text(override.at)} by {override.by}: {override.why}" if override else ""


def _hold_text(setting: LimitSetting) -> str:
    return f"until {instant_text(setting.held_until)} by {setting.held_by}" if setting.held_until else ""
