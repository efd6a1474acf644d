"""Turn the last items of a call's output into text, with one block for each step, and one for all tasks of a call."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import groupby
from typing import TYPE_CHECKING
from zlib import crc32

from outbox_core.common.ids import encodable, task_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.call_messages import read_message
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.output_masking import CONTEXT_ITEMS, OutputMask
from outbox_core.tasks.display import json_text
from outbox_core.tasks.output.model import MAX_VALUE_BYTES

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from outbox_core import OutputItem
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.outbox import Outbox

_MAX_ITEMS = 200
_MAX_CHARS = 200_000
"""Fewer items are shown if they are longer than this together, because each reload masks them again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OutputPart:
    """The masked text of one part, or of the parts that several `writers` have written for one `step`.

    It `is_repeated` if it replaces items that an earlier attempt has written.
    """

    fold_id: str
    writers: Sequence[str]
    step: str
    text: str
    is_repeated: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ShownOutput:
    """The end of a call's output, which follows `earlier` items."""

    parts: Sequence[OutputPart]
    earlier: int
    has_ended: bool


def read_output(outbox: Outbox, task: StoredTask, calls: Mapping[str, str]) -> ShownOutput | None:
    """Return a call's latest output, or None if it has none. `calls` has the step of each called group."""
    page = outbox.output_page(task.task_id, limit=CONTEXT_ITEMS + _MAX_ITEMS, tenant=task.tenant_id)
    shown = len(_last_that_fit(page.items[-_MAX_ITEMS:], _MAX_CHARS))
    if not shown:
        return None
    mask = OutputMask(outbox.store, task.task_id, task.tenant_id)
    with_context = _last_that_fit(page.items, _MAX_CHARS + 2 * MAX_VALUE_BYTES)
    masked = [ready for item in with_context for ready in mask.add(item)] + mask.flush(has_ended=page.has_ended)
    items = masked[-shown:]
    by_part: dict[str, list[OutputItem]] = {}
    repeated = set()
    for item in items:
        if item.is_first and item.part in by_part:
            del by_part[item.part]
            repeated.add(item.part)
        by_part.setdefault(item.part, []).append(item)
    keys = {task_key(task.tenant_id, item.task_id) for item in items if item.task_id != task.task_id}
    called_in = {
        writer.task_id: calls.get(stored_text(read_message(writer.message), "group"), writer.name)
        for writer in rows_by_id(outbox.store, keys)
    }
    folds: dict[tuple[str, str], list[list[OutputItem]]] = {}
    for part, own in by_part.items():
        if any(item.value != "" for item in own):  # A retry that writes nothing replaces a part with an empty string.
            writer_id = own[0].task_id
            step = ": ".join(filter(None, (called_in.get(writer_id), own[0].step)))
            folds.setdefault((step, part if writer_id == task.task_id else ""), []).append(own)
    parts = [
        OutputPart(
            fold_id=f"output-{crc32(repr((step, part)).encode())}",
            writers=list(dict.fromkeys(own[0].task_id for own in folded)),
            step=step,
            text="\n".join(line for own in folded for line in _lines(own, mask)),
            is_repeated=any(own[0].part in repeated for own in folded),
        )
        for (step, part), folded in folds.items()
    ]
    return ShownOutput(parts=parts, earlier=items[0].offset - 1, has_ended=page.has_ended)


def _last_that_fit(items: Sequence[OutputItem], room: int) -> Sequence[OutputItem]:
    for index in reversed(range(len(items))):
        room -= len(json_text(items[index].value))
        if room < 0:
            return items[index + 1 :]
    return items


def _lines(items: Sequence[OutputItem], mask: OutputMask) -> Iterator[str]:
    """Yield other values as JSON, and consecutive strings as one text."""
    for is_text, adjacent in groupby(items, key=lambda item: isinstance(item.value, str)):
        own = list(adjacent)
        if not is_text:
            yield from map(mask.text, own)
            continue
        text = mask.text(replace(own[0], value=_joined([item.value for item in own])))
        with suppress(ValueError):  # The text of a hidden value is not JSON.
            text = json.loads(text)
        yield encodable(text).removesuffix("\n")


def _joined(strings: Sequence[str]) -> str:
    """Join tokens as they are. Messages, which have spaces only between their words, get a line each."""
    are_messages = all(text == text.strip() for text in strings) and any(" " in text for text in strings)
    return ("\n" if are_messages else "").join(strings)
