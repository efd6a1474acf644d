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

_TASK_COMMANDS = {
    "tasks": "outbox_core.cli.tasks:tasks",
    "schedules": "outbox_core.cli.schedules:schedules",
    "limits": "outbox_core.cli.limits:limits",
    "dev": "outbox_core.cli.dev:dev",
    "schema": "outbox_core.cli.deployment:schema",
    "doctor": "outbox_core.cli.deployment:doctor",
    "probe": "outbox_core.cli.probe:probe",
    "metrics": "outbox_core.cli.monitoring:metrics",
    "restored": "outbox_core.cli.deployment:restored",
    "erase-tenant": "outbox_core.cli.erasing:erase_tenant",
}
_EVENT_COMMANDS = {
    "events": "outbox_core.cli.events:events",
    "subscriptions": "outbox_core.cli.subscriptions:subscriptions",
    "explain": "outbox_core.cli.explain:explain",
    "pause": "outbox_core.cli.pausing:pause",
    "resume": "outbox_core.cli.pausing:resume",
    "paused": "outbox_core.cli.pausing:paused",
    "stats": "outbox_core.cli.monitoring:stats",
    "ingest": "outbox_core.cli.ingest:ingest",
    "consumers": "outbox_core.cli.consumers:consumers",
}
_BOT_COMMANDS = {
    "effects": "outbox_core.cli.effects:effects",
    "dead": "outbox_core.cli.dead:dead",
    "audit": "outbox_core.cli.audit:audit",
    "boards": "outbox_core.cli.boards:boards",
    "cards": "outbox_core.cli.boards:cards",
}
_SECTIONS = {
    "Commands": _TASK_COMMANDS,
    "Commands for events": _EVENT_COMMANDS,
    "Commands for bots and boards": _BOT_COMMANDS,
}
_COMMANDS = {**_TASK_COMMANDS, **_EVENT_COMMANDS, **_BOT_COMMANDS}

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
        for title, names in _SECTIONS.items():
            commands = {name: self.get_command(ctx, name) for name in names}
            with formatter.section(title):
                formatter.write_dl([(name, one.get_short_help_str(64)) for name, one in commands.items() if one])

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Import and return a command, or None if the name is unknown."""
        del ctx
        target = _COMMANDS.get(cmd_name)
        if target is None:
            return None
        module, _, attribute = target.partition(":")
        command: click.Command = getattr(importlib.import_module(module), attribute)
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
