"""What an application does in the cases `sql-*`, the same for each system. It uses only the standard library."""

from __future__ import annotations

import random
import statistics
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

BROKER = "BENCH_BROKER_URL"
BARE_TABLE = "CREATE TABLE bare (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, payload text NOT NULL)"
BARE_INSERT = "INSERT INTO bare (payload) VALUES (%s)"

_GAP_S = (0.05, 0.15)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sender:
    """`call`, `call_many` and `insert` write in the open `transaction`. `call_directly` needs none."""

    transaction: Callable[[], AbstractContextManager[object]]
    call: Callable[[int], object]
    call_many: Callable[[range], object]
    insert: Callable[[str], object]
    call_directly: Callable[[int], object] | None = None

    def carry_out(self, order: tuple[Any, ...]) -> object:
        """Run the method that an order names, with its arguments."""
        name, *arguments = order
        return getattr(self, name)(*arguments)

    def cost(self, first: int, count: int, row_bytes: int) -> dict[str, float]:
        """Return the median milliseconds of a call and of a bare insert, alone and with their transactions."""
        payload = "x" * row_bytes
        times: dict[str, list[float]] = {}
        for number in range(first, first + count):
            writes: list[tuple[str, Callable[[Any], object], object]] = [
                ("call", self.call, number),
                ("bare", self.insert, payload),
            ]
            for name, write, argument in writes:
                began = time.perf_counter()
                with self.transaction():
                    writing = time.perf_counter()
                    write(argument)
                    written = time.perf_counter()
                times.setdefault(f"{name} transaction", []).append(time.perf_counter() - began)
                times.setdefault(f"{name} statement", []).append(written - writing)
        return {name: 1_000 * statistics.median(seconds) for name, seconds in times.items()}

    def spaced(self, first: int, count: int) -> dict[str, dict[int, float]]:
        """Call at random intervals. Return when each commit began, and each direct call between them."""
        gaps = random.Random(first)  # noqa: S311 - a repeatable workload
        began: dict[str, dict[int, float]] = {"commit": {}}
        for number in range(first, first + count):
            time.sleep(gaps.uniform(*_GAP_S))
            with self.transaction():
                self.call(number)
                began["commit"][number] = time.time()
            if self.call_directly is not None:
                time.sleep(gaps.uniform(*_GAP_S))
                began.setdefault("direct", {})[number + count] = time.time()
                self.call_directly(number + count)
        return began

    def backlog(self, first: int, count: int) -> float:
        """Commit calls all at once, and return when the commit ended."""
        with self.transaction():
            self.call_many(range(first, first + count))
        return time.time()
