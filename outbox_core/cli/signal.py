"""`outbox tasks signal`: send a signal to one durable task, or to all those of a filter."""

from __future__ import annotations

from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from outbox_core.cli.bulk import confirm, ctrl_c, parse_rate, progress_bar
from outbox_core.cli.changing import report_document, say_warnings, say_what_remains
from outbox_core.cli.opening import opened
from outbox_core.cli.options import by_or_login_option, json_option, require_why
from outbox_core.cli.output import counted, print_result
from outbox_core.cli.task_filter import TaskFilter, filter_options, report_unrelayed
from outbox_core.common.ids import effect_label
from outbox_core.common.limits import DEFAULT_RATE
from outbox_core.common.redaction import REDACTED
from outbox_core.common.terminal import Exit, say
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.workflows.paths import split_label
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.signals import parse_value, require_unmasked, send_audited

if TYPE_CHECKING:
    from collections.abc import Sequence

_NEEDS_FILTER = "to signal many tasks, give a filter such as --step, --name or --state, and no task id"


class _Options(NamedTuple):
    signal_id: str | None
    why: str
    by: str
    yes: bool
    dry_run: bool
    rate: str
    as_json: bool


@click.command(short_help="Send a signal to one durable task, or to many.")
@click.argument("task_id", required=False)
@click.argument("name_word", metavar="NAME", required=False)
@click.argument("value", required=False)
@click.option("--id", "signal_id", metavar="ID", help="Makes the command safe to repeat: a known id adds nothing.")
@filter_options
@click.option("--all", "every", is_flag=True, hidden=True)
@click.option("--why", default="", metavar="TEXT", help="Reason for the audit log. Required with a filter.")
@by_or_login_option
@click.option("--yes", "-y", is_flag=True, help="Do not ask, and send it even if a task waits for a similar name.")
@click.option("--dry-run", is_flag=True, help="Only count. It needs a filter.")
@click.option("--rate", default=f"{DEFAULT_RATE}/s", metavar="N/s", show_default=True, help="Tasks per second.")
@json_option
@click.pass_context
def signal(ctx: click.Context, /, *, every: bool, **given: Any) -> None:  # noqa: ANN401 - options
    """Send a signal to a task's `self.step.wait_for(NAME)`. It is kept until a wait takes it.

    VALUE is JSON, such as '{"by": "ann"}' or '"yes"', and defaults to null. Exits with 1 for an unknown task, and with
    2 for one that has finished or failed. The signal is recorded in the audit log if you give --why.

    With a filter instead of TASK_ID, it is sent to each unfinished task that matches. --tenant alone is not a filter.
    The command counts the tasks and asks first. Each task gets one signal for each VALUE and --why, so the same command
    continues after Ctrl-C. Exits with 1 if it was stopped, or if a task refused the signal.

    \b
    JSON: {"task_id", "name", "signal_id": the value of --id, or null}
    With a filter: {"action", "dry_run": BOOL, "changed": N, "unchanged": N,
      "failures": {ID: WHY}, "ended": BOOL}
    """  # noqa: D301 - click's no-wrap marker
    arguments = [given.pop(name) for name in ("task_id", "name_word", "value")]
    words = [word for word in arguments if word is not None]  # With a filter, NAME is the first.
    options = _Options(*(given.pop(name) for name in _Options._fields))
    filters = TaskFilter(**given)
    if every:
        raise InvalidInputError(f"a signal cannot be sent to --all; {_NEEDS_FILTER}")
    if replace(filters, tenant=None).given:
        ctx.exit(_signal_many(filters, *_name_and_value(words), options))
    if len(words) <= 1 or options.dry_run:
        raise InvalidInputError(f"give a task id and a signal's name, without --dry-run; {_NEEDS_FILTER}")
    _signal_one(words[0], filters.tenant, *_name_and_value(words[1:]), options)


def _name_and_value(words: Sequence[str]) -> tuple[str, object]:
    match words:
        case [name]:
            return name, None
        case [name, value]:
            return name, parse_value(value, """text needs double quotes inside the shell's, as in '"yes"'""")
        case _:
            raise InvalidInputError("give either a task id or a filter, and then NAME and at most one VALUE")


def _signal_one(task_id: str, tenant: str | None, name: str, value: object, options: _Options) -> None:
    with opened() as outbox:
        try:
            detail = outbox.task(task_id, tenant)
        except EffectNotFoundError as error:
            raise EffectNotFoundError(f"{error}; {_NEEDS_FILTER}") from None
        require_unmasked(name, "a signal's name")
        wait = detail.explanation.wait
        if wait and not options.yes:
            _check_name(name, tuple(one for one in wait.signal_names if REDACTED not in one))
        task = detail.task
        token = outbox.runtime.entropy.token()
        signal_id = token if options.signal_id is None else options.signal_id
        send = partial(outbox.signal, task.task_id, name, value, signal_id=signal_id, tenant=task.tenant_id)
        if options.why:
            send_audited(outbox, task, send, operator_request(options.by, options.why, token))
        else:
            send()
    document = {"task_id": task_id, "name": name, "signal_id": options.signal_id}
    print_result(document, f"signal {name!r} is stored for task {task_id}", as_json=options.as_json)


def _signal_many(filters: TaskFilter, name: str, value: object, options: _Options) -> Exit:
    filters.require_state("signal", UNFINISHED_STATES)
    if not options.dry_run:
        require_why(options.why)
    if filters.step and not options.yes:
        _check_name(name, split_label(filters.step)[:1])
    request: dict[str, Any] = {"by": options.by, "why": options.why or "count", "rate": parse_rate(options.rate)}
    with opened() as outbox:
        send = partial(filters.query(outbox).signal, name, value, signal_id=options.signal_id, **request)
        report = counts = send(dry_run=True)
        say_warnings(counts)
        report_unrelayed(outbox)
        if not counts.seen:
            filters.report_unknown(outbox)
        if counts.settled and not options.dry_run:
            if not options.yes:
                confirm("signal", counted(counts.settled, "task"), "signalled")
            with progress_bar("signal", lambda: counts.seen, hidden=options.as_json) as progress, ctrl_c() as stopping:
                report = send(as_of=counts.until, progress=progress, stopping=stopping)
    if report.taken:
        another = "--why" if options.signal_id is None else "--id"
        say(f"{counted(report.taken, 'task')} already had this signal; another {another} sends it again")
    line = f"{counted(report.settled, 'task')} {'would be ' if options.dry_run else ''}signalled"
    print_result(report_document("signal", report, dry_run=options.dry_run), line, as_json=options.as_json)
    if not options.as_json:
        say_what_remains(report, effect_label)
    return Exit.REFUSED if report.failed or not report.ended else Exit.OK


def _check_name(name: str, awaited: tuple[str, ...]) -> None:
    """A signal with a misspelt name would be kept, and the task would go on waiting."""
    if name not in awaited and (similar := get_close_matches(name, awaited, cutoff=0.8)):
        raise InvalidInputError(f"the task waits for {similar[0]!r}; did you mean that? --yes sends {name!r} anyway")
