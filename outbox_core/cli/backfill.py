"""`outbox subscriptions backfill`."""

from __future__ import annotations

from dataclasses import asdict
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.bulk import confirm, ctrl_c, progress_bar
from outbox_core.cli.changing import confirmation_options
from outbox_core.cli.opening import load_handlers, opened, warn_if_unknown_tenant
from outbox_core.cli.options import json_option, require_why
from outbox_core.cli.output import counted, print_result
from outbox_core.common.terminal import say
from outbox_core.operations.backfill.report import as_progress, notices, summary

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.operations.backfill.report import BackfillReport


@click.command(short_help="Give a subscription past events, or repeat them.")
@click.argument("sub_id", metavar="ID")
@click.option("--since", required=True, metavar="TIME", help="Events from this time on, or an age such as 7d.")
@click.option("--until", metavar="TIME", help="Only events before this time or age.")
@click.option("--tenant", metavar="TENANT", help="Only this tenant.  [default: all that have the subscription]")
@click.option("--type", multiple=True, metavar="TYPE", help="Only events of this type. Repeatable.")
@click.option("--again", is_flag=True, help="Also repeat events that were already delivered, once for each --why.")
@confirmation_options
@json_option
def backfill(*, sub_id: str, why: str, by: str, yes: bool, dry_run: bool, as_json: bool, **filters: Any) -> None:  # noqa: ANN401 - click's options
    """Give a subscription the stored events that it matches now and has never had.

    That includes the events whose calls were dropped while it was disabled. With --again, it gets every matching event,
    unless its call is still waiting or running.

    For a task with `on`, ID is the task's name. Workers run these events after live ones. If the command is
    interrupted, run it again. A time without a time zone is in UTC.

    \b
    JSON: {"dry_run", "since", "until", "given", "already_had", "unknown",
      "pruned_tenants", "failed", "failures": {ID: REASON}, "ended",
      "again", "repeated", "dropped", "unfinished", "with_failed_call",
      "awaiting_upgrade", "former_subscribers": {NAME: N}, "ordered"}
    """  # noqa: D301 - click's no-wrap marker
    if not dry_run:
        require_why(why)
    with opened() as outbox:
        load_handlers(outbox)
        run = partial(outbox.backfill, sub_id, by=by, why=why, **filters)
        report = run(dry_run=True) if dry_run else _confirm_and_run(run, sub_id, yes=yes, hidden=as_json)
        if filters["tenant"] and not (report.given or report.already_had):
            warn_if_unknown_tenant(outbox, filters["tenant"])
    print_result({"dry_run": dry_run, **asdict(report)}, summary(report, sub_id, dry_run=dry_run), as_json=as_json)
    for warning in notices(report):
        say(warning)
    for name, reason in report.failures.items():
        say(f"{name}: {reason}")
    if report.failed or not report.ended:
        raise click.exceptions.Exit(1)


def _confirm_and_run(run: Callable[..., BackfillReport], sub_id: str, *, yes: bool, hidden: bool) -> BackfillReport:
    preview = cache(partial(run, dry_run=True))
    if not yes:
        report = preview()
        if not report.given:
            return report
        say(summary(report, sub_id, dry_run=True))
        for warning in notices(report):
            say(warning)
        confirm("backfill", f"{counted(report.given, 'event')} for {sub_id}", "backfilled")
        run = partial(run, since=report.since, until=report.until)  # An age would have moved on meanwhile.
    with progress_bar("backfill", lambda: preview().given, hidden=hidden) as show, ctrl_c() as stopping:
        return run(progress=lambda report: show(as_progress(report)), stopping=stopping)
