"""`outbox tasks output`: print what a call has written with `self.output.write`."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option
from outbox_core.cli.output import echo, fields_of, print_json
from outbox_core.cli.task_filter import tenant_option
from outbox_core.common.terminal import say
from outbox_core.errors import EffectNotFoundError
from outbox_core.operations.tasks.lookup import find_task
from outbox_core.operations.tasks.output_masking import OutputMask
from outbox_core.tasks.display import one_line
from outbox_core.tasks.output.api import MAX_OFFSET

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from outbox_core.outbox import Outbox
    from outbox_core.tasks.output.model import OutputItem


@click.command("output")
@click.argument("task_id")
@click.option("--follow", "-f", is_flag=True, help="Print new items until the call has ended.")
@click.option("--after", type=click.IntRange(0, MAX_OFFSET), default=0, metavar="OFFSET", help="Start after this item.")
@tenant_option
@json_option
def output(*, task_id: str, follow: bool, after: int, tenant: str | None, as_json: bool) -> None:
    """Print what a call has written with self.output.write.

    Each line has an item's offset, its step if it has one, and its value as JSON. Secrets are masked as in a result.
    If a step or task has run again, a line says which items the new attempt replaces.

    \b
    JSON, one line for each item: {"offset", "value", "task_id", "step",
      "part", "is_first"}
    An item with "is_first" replaces the earlier items of its "part".
    """  # noqa: D301 - click's no-wrap marker
    with opened() as outbox, suppress(KeyboardInterrupt):
        task_id, tenant_id = _find_call(outbox, task_id, tenant)
        mask = OutputMask(outbox.store, task_id, tenant_id)
        items: Iterable[OutputItem]
        if follow:
            items = outbox.output(task_id, after=after, tenant=tenant_id)
        else:
            items = _stored_items(outbox, task_id, after, tenant_id)
        if as_json:
            _print_documents(items, mask)
        else:
            _print_lines(items, mask)


def _find_call(outbox: Outbox, any_id: str, tenant: str | None) -> tuple[str, str]:
    """Return the id and the tenant of a stored task, or of a later task of a chain or chord."""
    try:
        task = find_task(outbox.store, any_id, tenant)
    except EffectNotFoundError:
        workflow = outbox.workflow(any_id, tenant)
        if workflow is None:
            raise
        return any_id, workflow.tenant_id
    return task.task_id, task.tenant_id


def _stored_items(outbox: Outbox, task_id: str, after: int, tenant_id: str) -> Iterator[OutputItem]:
    """Yield the items that are stored now, and tell the user if there are none, or if more may follow."""
    last = after
    while (page := outbox.output_page(task_id, after=last, tenant=tenant_id)).items:
        yield from page.items
        last = page.items[-1].offset
    if not page.has_ended:
        say(f"the call has not ended; to wait for more, add --follow --after {last}")
    elif last == after:
        say("no output found")


def _print_lines(items: Iterable[OutputItem], mask: OutputMask) -> None:
    first_offsets: dict[str, int] = {}
    for item in items:
        step = f"[{one_line(item.step)}] " if item.step else ""
        if item.is_first and item.part in first_offsets:
            echo(f"{'--':>5} {step}a new attempt replaces what the last one wrote from item {first_offsets[item.part]}")
        if item.is_first or item.part not in first_offsets:
            first_offsets[item.part] = item.offset
        echo(f"{item.offset:>5} {step}{mask.text(item)}")


def _print_documents(items: Iterable[OutputItem], mask: OutputMask) -> None:
    for item in items:
        value = mask.text(item)
        with suppress(ValueError):  # A value that is hidden, or in which a number is masked, stays a string.
            value = json.loads(value)
        print_json({**fields_of(item), "value": value})
