"""Tell an operator how far a long scan has read. A scan reports to the command or page that is running it."""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

Items = Literal["tasks", "events", "tenants"]

_REPORT_EVERY: dict[Items, int] = {"tasks": 10_000, "events": 10_000, "tenants": 500}


class _Progress:
    def __init__(self, show: Callable[[str], object]) -> None:
        self._show = show
        self._read: Counter[Items] = Counter()
        self._shown: Counter[Items] = Counter()

    def add(self, count: int, items: Items, reached: datetime | None) -> None:
        self._read[items] += count
        total = self._read[items]
        if total - self._shown[items] < _REPORT_EVERY[items]:
            return
        self._shown[items] = total
        position = f", and reached {reached:%Y-%m-%dT%H:%M:%SZ}" if reached else ""
        self._show(f"read {total:,} {items} so far{position}")


_progress: ContextVar[_Progress | None] = ContextVar("outbox_scan_progress", default=None)


@contextmanager
def showing_scans(show: Callable[[str], object]) -> Iterator[None]:
    """Call `show` with a line of text now and then, while a scan runs in this block."""
    token = _progress.set(_Progress(show))
    try:
        yield
    finally:
        _progress.reset(token)


def note_scanned(count: int, items: Items, reached: datetime | None = None) -> None:
    """Count what a scan has just read. `reached` is the time of the last item, in UTC."""
    if progress := _progress.get():
        progress.add(count, items, reached)
