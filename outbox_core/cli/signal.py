"""`outbox signal`: send a signal to a durable task."""

from __future__ import annotations

from difflib import get_close_matches
from functools import partial
from typing import TYPE_CHECKING

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import by_or_login_option, json_option
from outbox_core.cli.output import print_result
from outbox_core.effects.dead_letters import operator_request
from outbox_core.effects.steps import StepKind
from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.signals import parse_value, send_audited

if TYPE_CHECKING:
    from outbox_core.operations.tasks.detail import TaskDetail


@click.command(short_help="Send a signal to a durable task.")
@click.argument("task_id")
@click.argument("name")
@click.argument("value", default="null")
@click.option("--id", "signal_id", metavar="ID", help="Makes the command safe to repeat: a known id adds nothing.")
@click.option("--tenant", metavar="TENANT", help="The task's tenant. Needed only if several have this task id.")
@click.option("--why", default="", metavar="TEXT", help="Reason. With it, the signal is recorded in the audit log.")
@by_or_login_option
@click.option("--yes", "-y", is_flag=True, help="Send it even if the task waits for a similar name.")
@json_option
def signal(  # noqa: PLR0913 - command options
    *,
    task_id: str,
    name: str,
    value: str,
    signal_id: str | None,
    tenant: str | None,
    why: str,
    by: str,
    yes: bool,
    as_json: bool,
) -> None:
    """Send a signal to a task's `self.step.wait_for(NAME)`. It is kept until a wait takes it.

    VALUE is JSON, such as '{"by": "ann"}' or '"yes"', and defaults to null. Exits with 1 for an unknown task, and with
    2 for one that has finished or failed.

    \b
    JSON: {"task_id", "name", "signal_id": the value of --id, or null}
    """  # noqa: D301 - click's no-wrap marker
    parsed = parse_value(value, """text needs double quotes inside the shell's, as in '"yes"'""")
    with opened() as outbox:
        detail = outbox.task(task_id, tenant)
        if not yes:
            _check_name(detail, name)
        task = detail.task
        token = outbox.runtime.entropy.token()
        options = {"signal_id": token if signal_id is None else signal_id, "tenant": task.tenant_id}
        send = partial(outbox.signal, task.task_id, name, parsed, **options)
        if why:
            send_audited(outbox, task, send, operator_request(by, why, token))
        else:
            send()
    document = {"task_id": task_id, "name": name, "signal_id": signal_id}
    print_result(document, f"signal {name!r} is stored for task {task_id}", as_json=as_json)


def _check_name(detail: TaskDetail, name: str) -> None:
    """A signal with a misspelt name would be kept, and the task would go on waiting."""
    wait = detail.explanation.wait
    if (
        wait
        and wait.kind == StepKind.WAIT_FOR
        and wait.name != name
        and get_close_matches(name, [wait.name], cutoff=0.8)
    ):
        raise InvalidInputError(f"the task waits for {wait.name!r}; did you mean that? --yes sends {name!r} anyway")
