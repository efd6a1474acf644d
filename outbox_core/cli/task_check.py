"""`outbox tasks check`."""

from __future__ import annotations

import contextlib
import sys
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from outbox_core.cli.bulk import confirm, ctrl_c, progress_bar
from outbox_core.cli.opening import celery_app, load_handlers, opened
from outbox_core.cli.options import json_option
from outbox_core.cli.output import counted, echo, print_json, print_table
from outbox_core.cli.task_filter import TaskFilter, filter_options
from outbox_core.common.terminal import Exit, say
from outbox_core.errors import ConfigurationError

if TYPE_CHECKING:
    from outbox_core.operations.tasks.checking import CheckReport


@click.command(short_help="Before a deploy, find the workflows that new code could not continue.")
@click.argument("task_ids", metavar="[TASK_ID]...", nargs=-1)
@filter_options
@click.option("--yes", "-y", is_flag=True, help="Do not ask.")
@json_option
@click.pass_context
def check(ctx: click.Context, /, *, task_ids: tuple[str, ...], yes: bool, as_json: bool, **terms: Any) -> None:  # noqa: ANN401
    """Replay the unfinished and failed workflows with this code, and list those that it could not continue.

    Run it as `celery -A APP outbox tasks check`, with the new release's code. No step's function runs, and the calls,
    events and signals of a replay are discarded. All other code outside the steps does run, as at each resumption.

    Exits with 1 if it lists a task, if it was stopped, or if it could not check a task. Tasks that are running or
    belong to another service are only counted as not checked, unless you have given their ids. Another service's task
    also causes 1 if you have given its --name.

    \b
    JSON: {"checked": N, "departures": [GROUP], "not_checked": N, "unchecked":
      [GROUP], "other_services": {NAME: N}, "ended": BOOL}
    GROUP is {"name", "wait", "place", "count", "task_ids"}, with at most 1,000
    ids. In "unchecked", "place" is the reason.
    """  # noqa: D301 - click's no-wrap marker
    from outbox_core.operations.tasks.checking import RUNNING, TaskChecker  # noqa: PLC0415 - it loads Celery's tracer

    if celery_app() is None:
        raise ConfigurationError("`tasks check` runs the tasks' code; use `celery -A APP outbox tasks check`")
    filters = TaskFilter(**terms)
    with opened() as outbox:
        query = filters.query(outbox, *task_ids)
        total = query.count_started()
        if not total:
            filters.report_unknown(outbox)
        elif not yes:
            confirm("run", f"the code outside the steps of {counted(total, 'task')}", "run")
        # What the tasks print must not be taken for the report.
        with contextlib.redirect_stdout(sys.stderr):
            load_handlers(outbox)
            with progress_bar("check", lambda: total, hidden=as_json) as progress, ctrl_c() as stopping:
                report = TaskChecker(outbox).check(query.started(), progress, stopping)
    _print_report(report, as_json=as_json)
    is_incomplete = not report.ended or (report.other_services and (task_ids or filters.name))
    is_in_doubt = any(task_ids or group.place != RUNNING for group in report.unchecked.values())
    ctx.exit(Exit.REFUSED if report.departures or is_incomplete or is_in_doubt else Exit.OK)


def _print_report(report: CheckReport, *, as_json: bool) -> None:
    groups = sorted(report.departures.values(), key=lambda group: -group.count)
    unchecked = sorted(report.unchecked.values(), key=lambda group: -group.count)
    for name, count in sorted(report.other_services.items()):
        say(f"{name}: {counted(count, 'task')} of another service not checked")
    if not report.ended:
        say("stopped before all tasks were checked")
    if as_json:
        lists = {"departures": list(map(asdict, groups)), "unchecked": list(map(asdict, unchecked))}
        print_json({**vars(report), **lists, "not_checked": report.not_checked})
        return
    for heading, own in (("would first reach", groups), ("not checked", unchecked)):
        if rows := [(group.name, group.wait or "-", group.place, group.count, group.task_ids[0]) for group in own]:
            print_table(("name", "waits in", heading, "tasks", "example"), rows)
    counts = {"would be stopped": sum(group.count for group in groups), "could not be checked": report.not_checked}
    problems = [f"{count:,} {what}" for what, count in counts.items() if count]
    echo("; ".join([f"{counted(report.checked, 'task')} checked", *(problems or ["no problem found"])]))
    if any(group.count > 1 for group in (*groups, *unchecked)):
        say("--json lists the ids of each group")
    if any(group.place.startswith("the exception") for group in groups):
        say("a worker would fail a task that raises, and run its undos")
        say("handlers such as before_start do not run in a check, so what they set is missing")
    if groups:
        say("see docs/how-to/release-workflow.md")
