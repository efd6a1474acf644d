"""Encode the pages of a long workflow, and read its steps with those in pages; see `engine/workflows/pages.py`."""

from __future__ import annotations

import sys
import threading
from collections import OrderedDict
from dataclasses import replace
from functools import cache
from hashlib import sha256
from typing import TYPE_CHECKING

from pydantic import TypeAdapter

from outbox_core.common.ids import join_key, split_key
from outbox_core.common.process import PerProcess
from outbox_core.engine.model.chunks import Chunk
from outbox_core.engine.workflows.pages import PAGE_PREFIX
from outbox_core.engine.workflows.steps import StoredStep
from outbox_core.engine.workflows.store.steps_codec import moves_signals, step_document
from outbox_core.errors import DefinitiveError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.steps import PageRange, Workflow

    ReadChunks = Callable[[Sequence[str]], Mapping[str, str]]

Page = dict[int, StoredStep]

CACHED_BYTES = 80 * 1024 * 1024
"""How much memory a process uses for decoded pages. A workflow whose pages need more reads them in every run."""


class _Cache:
    """The pages that were used last, each with the memory that it takes."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pages: OrderedDict[str, tuple[Page, int]] = OrderedDict()
        self._bytes = 0

    def get(self, page_id: str) -> Page | None:
        with self._lock:
            if page_id not in self._pages:
                return None
            self._pages.move_to_end(page_id)
            return self._pages[page_id][0]

    def add(self, page_id: str, page: Page, size: int) -> None:
        with self._lock:
            if page_id not in self._pages:
                self._pages[page_id] = (page, size)
                self._bytes += size
            while self._bytes > CACHED_BYTES:
                _page_id, (_page, freed) = self._pages.popitem(last=False)
                self._bytes -= freed


_cache = PerProcess(_Cache)


def _memory_of(page_id: str, page: Page) -> int:
    """Return the bytes that a cached page takes. A step with a small result takes several times as many as its JSON."""
    objects: list[object] = [page_id, page]
    for position, step in page.items():
        objects += [position, step, step.key, vars(step), *step.children, *step.digests]
        objects += [value for value in vars(step).values() if value]
        objects += [vars(step.taken), *vars(step.taken).values()] if step.taken else []
    return sum(map(sys.getsizeof, objects))


@cache
def _adapter() -> TypeAdapter[Page]:
    return TypeAdapter(Page)


def new_page(effect_id: str, steps: Page) -> Chunk:
    """Return the page with these steps of a task. No other task has its id, so it can be deleted with the task."""
    text = _adapter().dump_json(steps, exclude_defaults=True).decode()
    return Chunk(_id_prefix(effect_id) + _digest(text), text)


def page_ids_of(effect_id: str) -> dict[str, str]:
    """Return the condition for the ids of a task's pages, including those of the tasks that it has replaced."""
    prefix = _id_prefix(effect_id)
    return {"$gt": prefix, "$lt": f"{prefix}g"}


def _id_prefix(effect_id: str) -> str:
    return join_key(split_key(effect_id)[0], PAGE_PREFIX + _digest(effect_id))


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:24]


def with_pages(read: ReadChunks, workflow: Workflow) -> Workflow:
    """Return a workflow with all of its steps. Raises TransientError, or DefinitiveError if a page is lost."""
    ranges = workflow.pages
    if not ranges:
        return workflow
    pages = _read_pages(read, ranges)
    if not all(one.page_id in pages for one in ranges):
        raise DefinitiveError("the results of earlier steps are missing from the collection `chunks`, or are damaged")
    return replace(workflow, steps=dict(sorted((_in_ranges(pages, ranges) | workflow.steps).items())))


def with_paged_steps(tenant: Tenant, task: StoredEffect) -> StoredEffect:
    """Return a stored task with all of its steps that can be read. It takes no command unless the task has pages."""
    ranges = [one for step in task.steps.values() for one in step.pages]
    if not ranges:
        return task
    moved = _in_ranges(_read_pages(tenant.effects.chunks, ranges), ranges)
    steps = {str(position): step_document(step) for position, step in moved.items()}
    return task.with_steps(steps)


def lost_signal_pages(task: StoredEffect) -> list[PageRange]:
    """Return the ranges that `with_paged_steps` could not read for a task, if signals may have moved to them."""
    steps = task.steps if moves_signals(task) else {}
    return [one for step in steps.values() for one in step.pages if str(one.last) not in steps]


def _in_ranges(pages: Mapping[str, Page], ranges: Iterable[PageRange]) -> Page:
    return {
        position: step
        for page_id, first, last in ranges
        for position, step in pages.get(page_id, {}).items()
        if first <= position <= last
    }


def _read_pages(read: ReadChunks, ranges: Iterable[PageRange]) -> dict[str, Page]:
    """Return those of the pages that exist and can be decoded."""
    cached = _cache.get()
    found = {one.page_id: cached.get(one.page_id) for one in ranges}
    missing = [page_id for page_id, page in found.items() if page is None]
    for page_id, text in read(missing).items() if missing else ():
        try:
            page = found[page_id] = _adapter().validate_json(text)
        except ValueError:
            continue
        cached.add(page_id, page, _memory_of(page_id, page))
    return {page_id: page for page_id, page in found.items() if page is not None}
