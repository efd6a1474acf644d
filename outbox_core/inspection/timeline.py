"""List the effects of all tenants in time order, by merging each tenant's indexed listing."""

from __future__ import annotations

import heapq
import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.row_place import RowPlace, in_ms, place_text
from outbox_core.inspection.listing import MOST_LOOKED_AT
from outbox_core.ports.effect_outbox import LOOKED_AT, RowPage
from outbox_core.ports.search import FINISHED_AT

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.domain.effect_lifecycle import State
    from outbox_core.ports.store import Store

_CURSOR = re.compile(r"(-?\d{1,15})\|([\w.-]+)\|([#\w.-]*)\|(\d{1,9})", re.ASCII)
_EARLIEST, _LATEST = datetime.min.replace(tzinfo=UTC), datetime.max.replace(microsecond=999_000, tzinfo=UTC)
_MAX_READS = 150

_Position = tuple[int, str, str, int]
"""Milliseconds (negated if newest is first), tenant, subscription, and the count of earlier effects with all three."""


class Timeline:
    """One read of the effects in a state, optionally within an inclusive time range."""

    def __init__(self, store: Store, state: State, since: datetime | None, until: datetime | None) -> None:
        self._store = store
        self._state = state
        self._sign = -1 if state in FINISHED_AT else 1
        self._start, self._end = sorted(self._sign * in_ms(at) for at in (since or _EARLIEST, until or _LATEST))
        self._reads = 0

    def page(self, tenant_id: str | None, bot_id: str | None, after: str, limit: int) -> RowPage:
        """Return a page. No index has the bot, so a page can end early after a bounded search."""
        rows: list[Mapping[str, Any]] = []
        looked = 0
        for position, row in self._merged(tenant_id, max(_parse(after), (self._start, "", "", 0))):
            if len(rows) == limit or (looked and (looked >= MOST_LOOKED_AT or self._reads >= _MAX_READS)):
                return RowPage(rows, "|".join(map(str, position)), looked)
            looked += 1
            if bot_id is None or row.get("bot_id") == bot_id:
                rows.append(row)
        return RowPage(rows, "", looked)

    def _merged(self, tenant_id: str | None, start: _Position) -> Iterator[tuple[_Position, Mapping[str, Any]]]:
        """Yield the effects from a position on. A tenant is read only once its head is next."""
        first, last = sorted(RowPlace("", self._sign * ms, 0).at for ms in (start[0], self._end))
        heap: list[tuple[_Position, Any, Any]] = []
        for at, tenant, sub_id in self._store.search.heads(self._state, tenant_id, first, last):
            head = (self._sign * in_ms(at), tenant, sub_id, 0)
            if head < start:
                head = start if head[1:3] == start[1:3] else (start[0] + 1, tenant, sub_id, 0)
            heapq.heappush(heap, (head, None, self._listing(head)))
        while heap and heap[0][0][0] <= self._end:
            position, row, listing = heapq.heappop(heap)
            if row is not None:
                yield position, row
            if following := next(listing, None):
                heapq.heappush(heap, (*following, listing))

    def _listing(self, start: _Position) -> Iterator[tuple[_Position, Mapping[str, Any]]]:
        ms, tenant, sub_id, skip = start
        after, size = place_text(RowPlace(self._state.value, self._sign * ms, skip, sub_id)), 16
        while after:
            self._reads += 1
            page = self._store.tenant(tenant).effects.page(self._state, sub_id=sub_id or None, after=after, limit=size)
            for row in page.rows:
                at = self._sign * in_ms(row[FINISHED_AT.get(self._state, "not_before")])
                ms, skip = at, skip if at == ms else 0
                yield (ms, tenant, sub_id, skip), row
                skip += 1
            after, size = page.next_after, min(4 * size, LOOKED_AT)


def _parse(after: str) -> _Position:
    if not after:
        return -(2**63), "", "", 0
    if (found := _CURSOR.fullmatch(after)) is None:
        raise InvalidInputError(f"after: {after!r:.80} is not a pagination cursor; use the previous page's next_after")
    return int(found[1]), found[2], found[3], int(found[4])
