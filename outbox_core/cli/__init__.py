"""The `outbox` command, also available as `celery -A APP outbox`.

Every Celery process imports this package as a plugin, so commands are imported lazily.
"""

from __future__ import annotations

import importlib
from typing import Any

import click

from outbox_core.common.ids import is_text
from outbox_core.common.library_errors import explaining_missing_names
from outbox_core.common.scanning import showing_scans
from outbox_core.common.terminal import report_error, say
from outbox_core.errors import OutboxError

# Each command has its module and the first line of its docstring. Importing them all would make `--help` slow.
_TASK_COMMANDS = {
    "tasks": ("tasks", "See, search, retry, cancel and pause durable tasks."),
    "schedules": ("schedules", "List, pause, resume and run periodic tasks."),
    "limits": ("limits", "List, change and hold rate and concurrency limits."),
    "dev": ("dev", "Run MongoDB, Redis and Celery locally for development."),
    "schema": ("deployment", "Create or update collections, tables and indexes."),
    "doctor": ("deployment", "Check the deployment and suggest fixes."),
    "probe": ("probe", "Check the worker or beat in this container."),
    "metrics": ("monitoring", "Serve Prometheus metrics for all tenants."),
    "restored": ("deployment", "Set aside a restored backup's unfinished work for review."),
    "erase-tenant": ("erasing", "Delete all of a tenant's data."),
}
_EVENT_COMMANDS = {
    "events": ("events", "List, search and erase events."),
    "subscriptions": ("subscriptions", "Manage which events run which tasks."),
    "explain": ("explain", "Explain why a task did or did not run."),
    "pause": ("pausing", "Pause work, such as that of a tenant or subscription."),
    "resume": ("pausing", "Resume work, such as that of a tenant or subscription."),
    "paused": ("pausing", "List active pauses."),
    "stats": ("monitoring", "Show a tenant's backlog and progress."),
    "ingest": ("ingest", "Import GitHub webhook deliveries or CloudEvents."),
    "consumers": ("consumers", "Manage consumers of deletions and restores."),
}
_OTHER_COMMANDS = {
    "effects": ("effects", "List, show and cancel effects (queued and finished jobs)."),
    "dead": ("dead", "Inspect, replay and discard failed work (dead letters)."),
    "audit": ("audit", "Check for missing or modified events and effects."),
    "boards": ("boards", "Manage boards and their columns."),
    "cards": ("boards", "Manage the cards on a board."),
}
_SECTIONS = {
    "Commands": _TASK_COMMANDS,
    "Commands for events": _EVENT_COMMANDS,
    "Other commands": _OTHER_COMMANDS,
}
_COMMANDS = {**_TASK_COMMANDS, **_EVENT_COMMANDS, **_OTHER_COMMANDS}

EXIT_CODES = """\b
Exit codes:
  0  success
  1  rejected, not found, or part of the work failed
  2  invalid usage, settings or input; nothing was written
  3  the database or broker is unavailable, or a query timed out; try again"""


class LazyGroup(click.Group):
    """A group that imports a command when it is used."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """Return the command names in the order a new user needs them."""
        del ctx
        return list(_COMMANDS)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands in sections, beginning with those for tasks."""
        del ctx
        for title, commands in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name, summary) for name, (_module, summary) in commands.items()])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or None if the name is unknown."""
        del ctx
        if cmd_name not in _COMMANDS:
            return None
        module = importlib.import_module(f"outbox_core.cli.{_COMMANDS[cmd_name][0]}")
        command: click.Command = getattr(module, cmd_name.replace("-", "_"))
        return command

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Reject arguments that are not valid UTF-8, which cannot be stored or printed."""
        for argument in args:
            if not is_text(argument):
                raise click.UsageError(f"{argument!r:.80} is not UTF-8")
        return super().parse_args(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:  # noqa: ANN401 - click's own signature
        """Run a command; an OutboxError becomes one line on stderr and its exit code."""
        try:
            with explaining_missing_names(), showing_scans(say):
                return super().invoke(ctx)
        except OutboxError as error:
            ctx.exit(report_error(error))


@click.version_option(package_name="effect-outbox", prog_name="outbox", message="%(prog)s %(version)s")
@click.group(cls=LazyGroup, epilog=EXIT_CODES, context_settings={"help_option_names": ["-h", "--help"]})
def outbox() -> None:
    """Operate durable Celery tasks, which are stored in MongoDB.

    \b
    outbox tasks                        what is failing, slow or backed up
    outbox tasks errors                 failures, grouped by their cause
    outbox tasks list --search 17       the tasks with this argument or id
    outbox tasks show TASK_ID           why a task failed, or is waiting
    outbox tasks pause 'shop.send_*' --for 1h --why 'mail server is down'
    outbox tasks retry --error SMTPException --why 'mail server is back'

    Settings come from OUTBOX_MONGO_URL, OUTBOX_MONGO_DB and other OUTBOX_* environment variables.

    With --json, stdout contains only JSON. Messages go to stderr. An error prints one line on stderr and nothing on
    stdout, except that `ingest` still reports invalid lines in its JSON.
    """  # noqa: D301 - click's no-wrap marker


def main() -> None:
    """Run the `outbox` console script."""
    outbox(prog_name="outbox")
