"""A collection's documents, with sorted views that spare a repeated query from reading all of them."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Hashable
from contextlib import contextmanager
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from outbox_core.local.memory.filters import all_of
from outbox_core.local.memory.values import Document, or_null, order, value_at

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

Changes = dict[Hashable, Document | None]
"""The keys that were written, each with the document that it had before, or None."""

Entry = tuple[Any, ...]
"""The sort key of each of a view's fields, then that of the insertion order, and then the document."""

LAST = (float("inf"),)
"""A sort key that follows all others."""

_MAX_VIEWS = 64


class Table(dict[Hashable, Document]):
    """Documents by their keys. Only an assignment and `pop` update the views."""

    def __init__(self) -> None:
        super().__init__()
        self.positions: dict[Hashable, int] = {}
        self.writes = 0
        self._views: dict[str, _View] = {}
        self._watchers: dict[int, Changes] = {}

    def __setitem__(self, key: Hashable, document: Document) -> None:
        self._note_change(key)
        self.positions.setdefault(key, self.writes)
        super().__setitem__(key, document)

    def pop(self, key: Hashable, default: Any = None) -> Any:
        self._note_change(key)
        self.positions.pop(key, None)
        return super().pop(key, default)

    def _note_change(self, key: Hashable) -> None:
        self.writes += 1
        old = self.get(key)
        for changes in self._watchers.values():
            changes.setdefault(key, old)
        for name, view in list(self._views.items()):
            view.stale.add(key)
            if len(view.stale) > len(self) + _MAX_VIEWS:  # It would otherwise keep every deleted key.
                del self._views[name]

    @contextmanager
    def watched(self) -> Iterator[Changes]:
        """Collect the changes that are made in the block."""
        changes: Changes = {}
        self._watchers = {**self._watchers, id(changes): changes}
        try:
            yield changes
        finally:
            self._watchers = {number: other for number, other in self._watchers.items() if other is not changes}

    def view(self, query: Document, paths: Sequence[str] = ()) -> Sequence[Entry]:
        """Return the matching documents in ascending order of these fields. The query must not use a variable."""
        name = repr((query, paths))
        view = self._views.pop(name, None) or _View(query, paths, self)
        self._views[name] = view
        if len(self._views) > _MAX_VIEWS:
            del self._views[next(iter(self._views))]
        return view.entries(self)

    def with_texts(self, name: str, texts: Iterable[str]) -> list[Document]:
        """Return the documents that have one of these texts in a field, in the order of their insertion."""
        entries = self.view({}, [name])
        found: list[Entry] = []
        for key in set(map(order, texts)):
            found += entries[bisect_left(entries, (key,)) : bisect_left(entries, (key, LAST))]
        return [entry[-1] for entry in sorted(found, key=itemgetter(1))]


class _View:
    def __init__(self, query: Document, paths: Sequence[str], keys: Iterable[Hashable]) -> None:
        self.stale = set(keys)
        """The keys that were written since the view was last read."""
        self._matches = all_of(query, {})
        self._paths = paths
        self._entries: list[Entry] = []
        self._by_key: dict[Hashable, Entry] = {}

    def entries(self, table: Table) -> list[Entry]:
        for key in self.stale:
            if old := self._by_key.pop(key, None):
                del self._entries[bisect_left(self._entries, old[:-1])]
            if key in table and self._matches(table[key]):
                values = [order(or_null(value_at(table[key], path))) for path in self._paths]
                self._by_key[key] = (*values, (table.positions[key],), table[key])
                insort(self._entries, self._by_key[key])
        self.stale.clear()
        return self._entries
