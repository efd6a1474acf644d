"""Read only a part of a long workflow's pages of steps; see `engine/workflows/pages.py`."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Container

    from outbox_core.engine.model.stored import StoredEffect


def listing_pages_from(task: StoredEffect, start: int, without: Container[str] = ()) -> StoredEffect:
    """Return a copy of a task that lists only its paged steps from a position on, `without` some pages."""
    steps = {}
    for position, step in task.steps.items():
        kept = [one for one in step.pages if one.last >= start and one.page_id not in without]
        ranges = [[one.page_id, max(one.first, start), one.last] for one in kept]
        steps[position] = {**step.document, "pages": ranges}
    return replace(task, document={**task.document, "steps": steps})


def values_in_page(text: str) -> list[tuple[str, str]]:
    """Return the name and encoded value of each step of a page that has one. A damaged page has none."""
    try:
        return [(step["name"], step["value"]) for step in json.loads(text).values() if "value" in step]
    except (ValueError, TypeError, LookupError, AttributeError):
        return []
