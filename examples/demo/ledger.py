"""Compare the work that the demo has asked for with what the tasks have recorded."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pymongo.collection import Collection

ROW = "   {:<14}{:>9}{:>6}{:>6}{:>10}{:>12}"


class Ledger:
    def __init__(self, entries: Collection[Any]) -> None:
        self._entries = entries
        self.expected: dict[str, set[str]] = defaultdict(set)

    def done(self, kind: str) -> Counter[str]:
        return Counter(entry["key"] for entry in self._entries.find({"kind": kind}))

    def has_all(self, kind: str) -> bool:
        return self.expected[kind] <= self.done(kind).keys()

    def report(self) -> bool:
        """Print the counts, and return whether exactly the expected work was done."""
        print(ROW.format("", "expected", "done", "lost", "repeated", "unexpected"))
        total = Counter[str]()
        for kind, expected in self.expected.items():
            done = self.done(kind)
            faults = {
                "lost": len(expected - done.keys()),
                "repeated": done.total() - len(done),
                "unexpected": len(done.keys() - expected),
            }
            print(ROW.format(kind, len(expected), done.total(), *faults.values()))
            total.update(faults)
        print(f"\nLost: {total['lost']}. Repeated: {total['repeated']}. Unexpected: {total['unexpected']}.")
        return not total.total()
