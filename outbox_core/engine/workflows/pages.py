"""Choose the finished steps that a long workflow moves from its document to a page.

Every step rewrites the task's document, and every wait reads it, so their cost would grow with each earlier result. A
page is a chunk, which never changes, so a process reads it only once.

The list of pages is not a field of the task. Each range of moved steps is listed in the nearest earlier step that stays
in the document. Whatever removes that step therefore removes those after it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key
from outbox_core.engine.model.chunks import LARGE
from outbox_core.engine.workflows.steps import PageRange

if TYPE_CHECKING:
    from collections.abc import Container, Mapping
    from datetime import datetime

    from outbox_core.engine.workflows.steps import StepKey, StoredStep

PAGE_STEPS = 50
PAGE_BYTES = 100_000

Ranges = tuple[tuple[int, tuple[PageRange, ...]], ...]
"""New values of `StoredStep.pages`, each with the position of its step."""

PAGE_PREFIX = f"{LARGE}-page-"
"""With this word in a step, an erasure by search knows that it cannot search the task."""


def is_enough_for_page(count: int, size: int) -> bool:
    """Return whether steps of this number and total size are worth moving."""
    return count >= PAGE_STEPS or size >= PAGE_BYTES


def movable_steps(steps: Mapping[int, StoredStep], needed: Container[StepKey], now: datetime) -> dict[int, int]:
    """Return the positions of the steps that can be moved, each with that of the step which is to list it.

    A step stays if it is `needed`, refers to a signal in the document, has closed the inbox, has handled an error or is
    the last, because readers of the document look for those. A caught error stays, and lists others only if an earlier
    step could take over its list. Any other step that can still change lists none, so the step after it stays.
    """
    movable = {}
    listing = None
    last = max(steps)
    for position, step in sorted(steps.items()):
        has_stored_signal = step.signal is not None and not step.taken
        is_looked_for = step.key in needed or has_stored_signal or step.closes or step.in_handler
        if not step.is_settled(now):
            may_list = step.caught and listing is not None
            listing = position if may_list else None
        elif listing is None or is_looked_for or position == last:
            listing = position
        else:
            movable[position] = listing
    return movable


def ranges_with_page(steps: Mapping[int, StoredStep], movable: Mapping[int, int], page_id: str) -> Ranges:
    """Return what the steps list once the `movable` ones are in a page. Those pass on their own lists."""
    listed = {at: list(steps[at].pages) for at in movable.values()}
    for position, at in sorted(movable.items()):
        own = listed[at]
        if own and own[-1].page_id == page_id and own[-1].last == position - 1:
            own[-1] = own[-1]._replace(last=position)
        else:
            own.append(PageRange(page_id, position, position))
        own += steps[position].pages
    return tuple((at, tuple(own)) for at, own in listed.items())


def ranges_without(steps: Mapping[int, StoredStep], removed: Container[int]) -> Ranges:
    """Return the changes that pass the lists of the `removed` steps to the nearest earlier steps."""
    changed: dict[int, tuple[PageRange, ...]] = {}
    heir = 0
    for position, step in sorted(steps.items()):
        if position not in removed:
            heir = position
        elif step.pages:
            changed[heir] = (*changed.get(heir, steps[heir].pages), *step.pages)
    return tuple(changed.items())


def ranges_before(listed: Mapping[int, tuple[PageRange, ...]], end: int) -> Ranges:
    """Return the changes that leave out the moved steps from the position `end` on."""
    return tuple(
        (at, tuple(one._replace(last=min(one.last, end - 1)) for one in ranges if one.first < end))
        for at, ranges in listed.items()
        if at < end and any(one.last >= end for one in ranges)
    )


def is_page(chunk_id: str) -> bool:
    """Return whether a chunk is a page."""
    return split_key(chunk_id)[-1].startswith(PAGE_PREFIX)
