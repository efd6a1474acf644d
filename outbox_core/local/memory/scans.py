"""Answer a query from a table's view. Like an index scan, it skips future documents and stops at the limit."""

from __future__ import annotations

from bisect import bisect_left
from datetime import datetime
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.local.memory.filters import all_of, listed_texts, matching
from outbox_core.local.memory.tables import LAST, Table
from outbox_core.local.memory.values import order, sorted_by

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.local.memory.expressions import Variables
    from outbox_core.local.memory.tables import Entry
    from outbox_core.local.memory.values import Document

_ID_FIELDS = ("event_id", "call_id")
"""Each of their many values would otherwise get a view of its own."""

_FEW = 8
"""Reading fewer documents costs less than a view."""


class Wanted(NamedTuple):
    """Which of the matching documents a reader needs."""

    sort: Sequence[tuple[str, int]] = ()
    limit: int | None = None
    first_of_each: str = ""
    """A field. Documents that repeat an earlier one's value of it may be left out."""

    def among(self, documents: Iterable[Document]) -> list[Document]:
        """Apply the sort and the limit."""
        return (sorted_by(documents, self.sort) if self.sort else list(documents))[: self.limit]


def scan(table: Mapping[Hashable, Document], query: Document, wanted: Wanted, variables: Variables) -> list[Document]:
    """Return the wanted documents. A transaction's snapshot has no views."""
    if not isinstance(table, Table) or len(table) < _FEW:
        return wanted.among(matching(table.values(), query, variables))
    for name in _ID_FIELDS:
        if ids := listed_texts(query.get(name)):
            return wanted.among(matching(table.with_texts(name, ids), query, variables))
    if len({direction for _path, direction in wanted.sort}) > 1:
        return wanted.among(scan(table, query, Wanted(), variables))
    if query.keys() == {"$or"} and _uses_variable(query):
        found = {id(one): one for branch in query["$or"] for one in scan(table, branch, wanted, variables)}
        return wanted.among(found.values())
    return list(islice(_Scan(query, wanted, variables).documents(table), wanted.limit))


def _uses_variable(condition: object) -> bool:
    return "$$" in repr(condition)


def _time_limit(name: str, condition: Any, variables: Variables) -> tuple[str, datetime] | None:
    """Return the field and the latest time that a clause allows in it, if it has that form."""
    match name, condition:
        case "$expr", {"$lte": [str(reference), "$$NOW"]} if reference.count("$") == 1 and reference[0] == "$":
            return reference[1:], variables["NOW"]
        case _, {"$lte": latest} | {"$lt": latest} if isinstance(latest, datetime):
            return name, latest
    return None


class _Scan:
    """The clauses that stay the same from one query to the next choose the view. The others are tested one by one."""

    def __init__(self, query: Document, wanted: Wanted, variables: Variables) -> None:
        self._constant: Document = {}
        self._time_path = ""
        self._latest: tuple[Any, ...] = LAST
        varying = {}
        for name, condition in query.items():
            if limit := _time_limit(name, condition, variables):
                self._time_path = limit[0]
                self._latest = order(limit[1])
                self._constant |= {} if name == "$expr" else {name: {"$type": "date"}}
            if limit or name == "_id" or (name[0] == "$" and _uses_variable(condition)):
                varying[name] = condition
            else:
                self._constant[name] = condition
        self._matches = all_of(varying, variables)
        self._group_path = wanted.first_of_each
        self._paths = [path for path, _ in wanted.sort] or [
            path for path in (self._group_path, self._time_path) if path
        ]
        self._step = wanted.sort[0][1] if wanted.sort else 1

    def documents(self, table: Table) -> Iterator[Document]:
        paths = self._paths
        entries = table.view(self._constant, paths)
        time_at = paths.index(self._time_path) if self._time_path in paths and self._step > 0 else None
        group_at = paths.index(self._group_path) if self._group_path in paths else None
        at = 0 if self._step > 0 else len(entries) - 1
        while 0 <= at < len(entries):
            entry = entries[at]
            if time_at is not None and entry[time_at] > self._latest:
                at = self._past(entries, entry[:time_at])
            elif not self._matches(entry[-1]):
                at += self._step
            else:
                yield entry[-1]
                at = at + self._step if group_at is None else self._past(entries, entry[: group_at + 1])

    def _past(self, entries: Sequence[Entry], prefix: Entry) -> int:
        """Return the next position in the scan's direction whose entry does not start with a prefix."""
        return bisect_left(entries, (*prefix, LAST)) if self._step > 0 else bisect_left(entries, prefix) - 1
