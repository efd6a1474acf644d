"""`outbox signal`: send a signal to a durable task."""

from __future__ import annotations

import json

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option
from outbox_core.cli.output import print_result
from outbox_core.errors import InvalidInputError


@click.command(short_help="Send a signal to a durable task.")
@click.argument("task_id")
@click.argument("name")
@click.argument("value", default="null")
@click.option("--id", "signal_id", metavar="ID", help="Makes the command safe to repeat: a known id adds nothing.")
@click.option("--tenant", metavar="TENANT", help="The task's tenant. Needed only if several have this task id.")
@json_option
def signal(*, task_id: str, name: str, value: str, signal_id: str | None, tenant: str | None, as_json: bool) -> None:
    """Send a signal to a task's `self.step.wait_for(NAME)`. It is kept until a wait takes it.

    VALUE is JSON, such as '{"by": "ann"}' or '"yes"', and defaults to null. Exits with 1 for an unknown task, and with
    2 for one that has finished or failed.

    \b
    JSON: {"task_id", "name", "signal_id": the value of --id, or null}
    """  # noqa: D301 - click's no-wrap marker
    parsed = _parse(value)
    with opened() as outbox:
        outbox.signal(task_id, name, parsed, signal_id=signal_id, tenant=tenant)
    document = {"task_id": task_id, "name": name, "signal_id": signal_id}
    print_result(document, f"signal {name!r} is stored for task {task_id}", as_json=as_json)


def _parse(value: str) -> object:
    """The error does not repeat the value, which may be a secret."""
    try:
        return json.loads(value)
    except (ValueError, RecursionError) as error:
        raise InvalidInputError(
            f"""VALUE is not JSON ({error!s:.100}); text needs double quotes inside the shell's, as in '"yes"'"""
        ) from None
