"""Convert the pages of tasks' output to and from their documents."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, split_key
from outbox_core.common.payload import stored_count, stored_text
from outbox_core.tasks.output.model import End, Entry, Page, Position

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

OUTPUT = "task_output"


def page_id(start: Position) -> str:
    """Return the id of a page. A stream's ids sort in the order of their offsets."""
    return join_key(start.key, f"{start.offset:010d}")


def position_of(stored_id: object) -> Position:
    """Return where the page with this id starts. A damaged id belongs to no call."""
    *key, offset = split_key(str(stored_id))
    return Position(join_key(*key), int(offset) if offset.isdecimal() else 0)


def page_document(page: Page, check_at: datetime) -> dict[str, Any]:
    """Build the document of a page, which the sweep looks at from `check_at` on."""
    return {
        "_id": page_id(page.start),
        "tenant_id": split_key(page.start.key)[0],
        "task_id": page.task_id,
        "writer": page.writer,
        "next": page.end.offset,
        "size": page.end.size,
        "items": [[entry.data.decode(), entry.step, entry.part, entry.is_first] for entry in page.entries],
        "parts": sorted({entry.part for entry in page.entries}),
        "check_at": check_at,
    }


def decode_page(document: Mapping[str, Any]) -> Page:
    """Decode a page. A damaged one has no entries, so that it does not fail the read for other streams."""
    start = position_of(document["_id"])
    end = End(max(stored_count(document, "next"), start.offset + 1), stored_count(document, "size"))
    try:
        entries = [Entry(text.encode(), *others) for text, *others in document["items"]]
    except (KeyError, TypeError, ValueError, AttributeError):
        entries = []
    return Page(start, end, stored_text(document, "task_id"), stored_text(document, "writer"), entries)
