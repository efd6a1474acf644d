"""Options that several commands share."""

from __future__ import annotations

import shlex
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any

import click

from outbox_core.common.terminal import login, say
from outbox_core.common.times import as_time
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable

    Decorator = Callable[[Callable[..., Any]], Callable[..., Any]]


def stacked(*options: Decorator) -> Decorator:
    """Combine options into one decorator, in the order of `--help`."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


without_undo_option = click.option(
    "--without-undo", is_flag=True, help="Skip the undos of these tasks, and of the tasks that they wait for."
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON document on stdout.")
declared_or_tenant_option = click.option(
    "--tenant", metavar="TENANT", help="Tenant id, or '*' for all tenants.  [default: '*', then default]"
)
tenant_option = click.option("--tenant", default=DEFAULT_TENANT, show_default=True, metavar="TENANT", help="Tenant id.")
by_option = click.option("--by", default="", metavar="WHO", help="Your name for the audit log.")
by_or_login_option = click.option(
    "--by",
    default="",
    metavar="WHO",
    callback=lambda _ctx, _option, name: name or login(),
    help="Your name for the audit log.  [default: login name]",
)
optional_audit_options = stacked(
    by_option, click.option("--why", default="", metavar="TEXT", help="Reason for the audit log.")
)
required_audit_options = stacked(
    click.option("--why", required=True, metavar="TEXT", help="Reason for the audit log."), by_or_login_option
)


def page_options(cursor: str = "CURSOR", limit: int = 100) -> Decorator:
    """Return --after and --limit. `cursor` is the placeholder for the value of --after."""
    return stacked(
        click.option(
            "--after", default="", metavar=cursor, help="Continue after the previous page, which prints this value."
        ),
        click.option(
            "--limit", type=click.IntRange(1, 10_000), default=limit, show_default=True, help="Maximum results."
        ),
    )


def tenant_command(group: click.Group, name: str, tenant: Decorator = tenant_option) -> Decorator:
    """Add a command to a group, with --tenant as its first option and --json as its last."""
    return stacked(json_option, group.command(name), tenant)


def options_text(**options: object) -> str:
    """Format options for a shell. A tuple repeats its option, True makes it a flag, and None omits it."""
    words = []
    for name, given in options.items():
        for value in given if isinstance(given, tuple) else (given,):
            flag = f"--{name.replace('_', '-')}"
            if value is True:
                words.append(flag)
            elif value is not None:
                words += [flag, shlex.quote(str(value))]
    return " ".join(words)


def require_why(why: str) -> None:
    """Raise InvalidInputError if --why is empty."""
    if not why:
        raise InvalidInputError("--why is required: give a one-line reason for the audit log")


def parse_time(option: str, text: str | None, now: datetime) -> datetime | None:
    """Parse a timestamp (`2026-11-30T15:00:00Z`) or an age relative to `now` (`2h`). None returns None.

    The default time zone is UTC. Raises InvalidInputError, naming the option, for an invalid value.
    """
    if text is None:
        return None
    moment = as_time(option, text, lambda: now)
    with suppress(ValueError):
        if datetime.fromisoformat(text).tzinfo is None:
            say(f"{option} {text} has no time zone and is read as UTC")
    return moment
