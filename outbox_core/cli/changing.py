"""The options and reports of the commands that change tasks, erase events and backfill subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.options import by_or_login_option, stacked
from outbox_core.cli.output import fields_of
from outbox_core.common.terminal import say

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from outbox_core.engine.model.dead_letters import SettleReport
    from outbox_core.engine.model.remains import Remains

_LISTED = 20

REMAINS_HELP = """
\b
JSON also has "complete": BOOL, and "remains": {"tasks": {ID: WHY},
  "events": {ID: WHY}, "results": {ID: WHY}, "unsearchable": N,
  "unsearchable_ids": {ID: WHY}, "notes": [TEXT]}
"""

without_postgres_option = click.option(
    "--without-postgres", is_flag=True, help="Go ahead although the workers' PostgreSQL cannot be reached."
)

despite_option = click.option(
    "--despite", metavar="STEP", multiple=True, help="Retry although this step finished after the error. Repeatable."
)

confirmation_options = stacked(
    click.option("--why", default="", metavar="TEXT", help="Reason for the audit log. Required unless --dry-run."),
    by_or_login_option,
    click.option("--yes", "-y", is_flag=True, help="Do not ask."),
    click.option("--dry-run", is_flag=True, help="Only count."),
)


def report_document(action: str, report: SettleReport, *, dry_run: bool) -> dict[str, Any]:
    """Return a report as --json prints it."""
    counts = {"action": action, "dry_run": dry_run, "changed": report.settled, "unchanged": report.taken}
    return {**counts, **fields_of(report, ("failures", "ended"))}


def say_warnings(report: SettleReport, said: Container[str] = ()) -> None:
    """Print a report's warnings, except those that were already `said`."""
    for warning in report.warnings:
        if warning not in said:
            say(warning)


def say_undos(report: SettleReport) -> None:
    """Print the undos that a cancellation or termination will run."""
    if report.undos:
        say("these undos will run, unless you add --without-undo:")
    for line in report.undos:
        say(f"  {line}")


def say_what_remains(report: SettleReport, label: Callable[[str], str]) -> None:
    """Print a report's failures, and how to continue if the command was stopped."""
    for key, reason in report.failures.items():
        say(f"{label(key)}: {reason}")
    if not report.ended:
        say("stopped; run the same command to continue")


def remains_document(report: SettleReport) -> dict[str, Any]:
    """Return what --json adds for an erasure."""
    is_complete = report.ended and not report.failed and not report.remains
    return {"complete": is_complete, "remains": fields_of(report.remains)}


def say_erasure_warnings(report: SettleReport) -> None:
    """Print an erasure's warnings, except those that `say_remains` prints with their items."""
    headings = report.remains.sections(0)
    for warning in report.warnings:
        if warning not in headings:
            say(f"warning: {warning}")


def say_remains(remains: Remains) -> None:
    """Print what an erasure leaves."""
    for heading, lines in remains.sections(_LISTED).items():
        say(f"warning: {heading}")
        for line in lines:
            say(f"  {line}")
