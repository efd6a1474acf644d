"""The options and reports of the commands that change tasks, erase events and backfill subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.options import by_or_login_option, stacked
from outbox_core.cli.output import fields_of
from outbox_core.common.terminal import say

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.effects.dead_letters import SettleReport

OTHER_BACKEND_WARNING = "warning: results in a result backend other than `outbox`, such as Redis, are not erased"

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


def say_what_remains(report: SettleReport, label: Callable[[str], str]) -> None:
    """Print a report's failures, and how to continue if the command was stopped."""
    for key, reason in report.failures.items():
        say(f"{label(key)}: {reason}")
    if not report.ended:
        say("stopped; run the same command to continue")
