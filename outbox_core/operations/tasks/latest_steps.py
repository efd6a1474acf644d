"""Read the latest steps of a long workflow, and the secrets that any of its steps has returned.

Describing 50,000 steps would take many seconds. But a secret that an early step has returned can appear in a later
value, so every page is searched for secrets, once in each process.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import is_id, split_key
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.operations.explain.steps import NONE_EARLIER, EarlierSteps
from outbox_core.operations.tasks.lookup import with_all_steps
from outbox_core.operations.tasks.store.workflows import listing_pages_from, values_in_page
from outbox_core.tasks.display import hidden_in_step, hidden_in_task

if TYPE_CHECKING:
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store

SHOWN_STEPS = 2_000


class _Searched(NamedTuple):
    secrets: list[str]
    may_have_call: bool


_MAX_REMEMBERED_PAGES = 20_000
_searched: dict[str, _Searched] = {}
"""A page of steps never changes, and Flower reads an unfinished task again every few seconds."""


def with_latest_steps(store: Store, task: StoredEffect) -> tuple[StoredEffect, EarlierSteps]:
    """Return a task with its last SHOWN_STEPS steps, even if they are in pages, and what is known of the others."""
    own = [int(position) for position in task.steps if position.isdecimal()]
    ranges = [one for step in task.steps.values() for one in step.pages]
    start = max([0, *own, *(one.last for one in ranges)]) + 1 - SHOWN_STEPS
    if start <= 0 or not ranges:
        return with_all_steps(store, task), NONE_EARLIER
    count = sum(position < start for position in own)
    count += sum(min(one.last + 1, start) - one.first for one in ranges if one.first < start)
    earlier = EarlierSteps(start, count, secrets_of(store, task))
    return with_all_steps(store, listing_pages_from(task, start)), earlier


def secrets_of(store: Store, task: StoredEffect) -> list[str]:
    """Return the values of a task's secret arguments and steps, including the steps in pages."""
    paged = (page.secrets for page in _searched_pages(store, task).values())
    return list(dict.fromkeys(chain(hidden_in_task(task), *paged)))


def with_all_calls(store: Store, task: StoredEffect) -> StoredEffect:
    """Return a task with at least its steps of `step.call`, and with all of its steps unless it `is_long`."""
    if is_long(task):
        others = {page_id for page_id, page in _searched_pages(store, task).items() if not page.may_have_call}
        task = listing_pages_from(task, 0, others)
    return with_all_steps(store, task)


def is_long(task: StoredEffect) -> bool:
    """Return whether a task has more than SHOWN_STEPS steps. Its last step is never in a page."""
    return any(position.isdecimal() and int(position) >= SHOWN_STEPS for position in task.steps)


def _searched_pages(store: Store, task: StoredEffect) -> dict[str, _Searched]:
    tenant_id = split_key(task.effect_id)[0]
    pages = {one.page_id: _searched.get(one.page_id) for step in task.steps.values() for one in step.pages}
    if (unread := [page_id for page_id, found in pages.items() if found is None]) and is_id(tenant_id):
        if len(_searched) > _MAX_REMEMBERED_PAGES:
            _searched.clear()
        for page_id, text in store.tenant(tenant_id).effects.chunks(unread).items():
            secrets = [secret for name, value in values_in_page(text) for secret in hidden_in_step(name, value)]
            pages[page_id] = _searched[page_id] = _Searched(secrets, f'"{StepKind.CALL}"' in text)
    return {page_id: found for page_id, found in pages.items() if found}
