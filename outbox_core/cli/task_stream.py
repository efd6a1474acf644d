"""`outbox tasks output`: print what a call has written with `self.output.write`."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import click

from outbox_core.cli.opening import opened
from outbox_core.cli.options import json_option
from outbox_core.cli.output import echo, fields_of, print_json
from outbox_core.cli.task_filter import tenant_option
from outbox_core.common.terminal import say
from outbox_core.errors import EffectNotFoundError
from outbox_core.operations.tasks.lookup import find_task
from outbox_core.operations.tasks.output_masking import CONTEXT_ITEMS, OutputMask
from outbox_core.tasks.display import one_line
from outbox_core.tasks.output.api import MAX_OFFSET

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable

    from outbox_core.outbox import Outbox
    from outbox_core.tasks.output.model import OutputItem, OutputPage

_LONGEST_WAIT_S = 2
_PAGE_ITEMS = 5_000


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
        printer = _Printer(OutputMask(outbox.store, task_id, tenant_id), after, as_json=as_json)
        start = max(0, after - CONTEXT_ITEMS)
        if follow:
            asyncio.run(_follow(outbox.aoutput(task_id, after=start, tenant=tenant_id), printer))
        else:
            _print_stored(partial(outbox.output_page, task_id, limit=_PAGE_ITEMS, tenant=tenant_id), start, printer)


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


class _Printer:
    """Prints the items that follow an offset, as lines of text or of JSON."""

    def __init__(self, mask: OutputMask, after: int, *, as_json: bool) -> None:
        self.mask = mask
        self.after = after
        self._print = self._print_document if as_json else self._print_line
        self._first_offsets: dict[str, int] = {}

    def add(self, item: OutputItem) -> None:
        self._print_all(self.mask.add(item))

    def flush(self, *, has_ended: bool) -> None:
        self._print_all(self.mask.flush(has_ended=has_ended))

    def _print_all(self, items: Iterable[OutputItem]) -> None:
        for item in items:
            if item.offset > self.after:
                self._print(item)

    def _print_line(self, item: OutputItem) -> None:
        step = f"[{one_line(item.step)}] " if item.step else ""
        first = self._first_offsets.get(item.part)
        if item.is_first and first:
            echo(f"{'--':>5} {step}a new attempt replaces what the last one wrote from item {first}")
        if item.is_first or not first:
            self._first_offsets[item.part] = item.offset
        echo(f"{item.offset:>5} {step}{self.mask.text(item)}")

    def _print_document(self, item: OutputItem) -> None:
        value = self.mask.text(item)
        with suppress(ValueError):  # A value that is hidden, or in which a number is masked, stays a string.
            value = json.loads(value)
        print_json({**fields_of(item), "value": value})


def _print_stored(read_page: Callable[..., OutputPage], start: int, printer: _Printer) -> None:
    """Print the items that are stored now, and tell the user if there are none, or if more may follow."""
    last = start
    while (page := read_page(after=last)).items:
        for item in page.items:
            printer.add(item)
        last = page.items[-1].offset
    printer.flush(has_ended=page.has_ended)
    if not page.has_ended:
        say(f"the call has not ended; to wait for more, add --follow --after {max(last, printer.after)}")
    elif last <= printer.after:
        say("no output found")


async def _follow(items: AsyncIterator[OutputItem], printer: _Printer) -> None:
    """Print the items as they arrive. Those that the mask keeps back are printed after `_LONGEST_WAIT_S` anyway."""
    timer = None
    async for item in items:
        was_waiting = printer.mask.is_waiting
        printer.add(item)
        if timer and not printer.mask.is_waiting:
            timer.cancel()
        if printer.mask.is_waiting and not was_waiting:
            timer = asyncio.get_running_loop().call_later(_LONGEST_WAIT_S, partial(printer.flush, has_ended=False))
    printer.flush(has_ended=True)
