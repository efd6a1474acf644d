"""Keep the ids that the dry run of a cancellation or termination has counted.

A task's document does not tell which state, step or arguments it had at the count. The ids are stored under the
selection and the time of the count, so that any process that is given this time stops the same tasks.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from datetime import datetime
from functools import partial
from hashlib import sha256
from itertools import chain
from typing import TYPE_CHECKING

from outbox_core.common.limits import DONE_TTL
from outbox_core.common.pages import pages_of
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.order import EPOCH, in_ms
from outbox_core.errors import AccessDeniedError
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.changes import UNDOS_LEFT, UNFINISHED_STATES
from outbox_core.operations.tasks.lookup import rows_by_id, with_calls
from outbox_core.operations.tasks.missed import may_select_new_calls
from outbox_core.operations.tasks.reading import SEARCHED_ROWS
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import TaskScan

_IDS_IN_VALUE = 2_000


def count_key(reader: TaskReader, filters: TaskScan, as_of: datetime) -> str:
    """Return the key of the count that was made with these ids and filters at a time."""
    selection = [reader.ids, reader.search and reader.search.text, astuple(replace(filters, now=as_of, among=None))]
    text = json.dumps(selection, default=lambda one: in_ms(one) if isinstance(one, datetime) else sorted(one))
    return f"outbox-count-{sha256(text.encode()).hexdigest()[:32]}"


@dataclass(frozen=True, slots=True)
class Counted:
    """The tasks that `scan` selects at `as_of`."""

    reader: TaskReader
    scan: TaskScan
    as_of: datetime
    key: str

    @property
    def stores_ids(self) -> bool:
        """Whether the ids are stored. A stop of only failed tasks selects them again, to skip those retried since."""
        return self.scan.states != (TaskState.FAILED,)

    def count(self, *, is_repeated: bool) -> SettleReport:
        """Store their ids, unless the count `is_repeated` and they are stored, and return their number as `settled`."""
        is_stored = is_repeated and self._stored(0) is not None
        rows = chain.from_iterable(self.pages(SEARCHED_ROWS)) if is_stored else self.reader.outlines(self.scan)
        is_undo = {row.effect_id: bool(row.trace_entry(UNDOING)) for row in chain(rows, self._ended())}
        if self.stores_ids and not is_stored:
            self._store(list(is_undo))
        undos = 0 if self.reader.ids else sum(is_undo.values())
        return SettleReport(settled=len(is_undo) - undos, warnings=(UNDOS_LEFT,) if undos else ())

    def _store(self, ids: Sequence[str]) -> None:
        results = self.reader.store.part(MongoResults)
        with suppress(AccessDeniedError):  # A user who cannot write cannot stop them either.
            for start in range(0, len(ids) + 1, _IDS_IN_VALUE):  # The last value is never full.
                results.put(f"{self.key}-{start}", json.dumps(ids[start : start + _IDS_IN_VALUE]), DONE_TTL)

    def pages(self, size: int) -> Iterator[Sequence[StoredEffect]]:
        """Yield the tasks as they are now. Without a count, these are the matches that were called before `as_of`."""
        ids = self._stored(0)
        if ids is None:
            yield from self.reader.pages(self.scan, size)
            yield from pages_of(list(self._ended()), size)
            return
        start = 0
        while ids:
            for page in pages_of(ids, size):
                yield [row for row in self.read(page) if self.reader.ids or self._is_same_call(row)]
            start += _IDS_IN_VALUE
            ids = self._stored(start) if len(ids) == _IDS_IN_VALUE else None
        if may_select_new_calls(self.scan):  # The count has reported the unstored members of a wide group.
            for rows in self.reader.pages(self._changed(self.scan.states), size):
                yield [row for row in rows if (row.created_at or EPOCH) >= self.as_of and not row.replaced_calls]

    def _is_same_call(self, row: StoredEffect) -> bool:
        """Return False if the counted call has expired, and a later one has its id."""
        times = (row.created_at, row.first_created_at, row.matched_at)
        return min(filter(None, times), default=EPOCH) < self.as_of

    def read(self, effect_ids: Iterable[str]) -> list[StoredEffect]:
        """Return the stored work with these ids, in their order. A match that has made its call is that task."""
        store, places = self.reader.store, {effect_id: place for place, effect_id in enumerate(effect_ids)}

        def read() -> list[StoredEffect]:
            rows = sorted(rows_by_id(store, places), key=lambda row: places[row.effect_id])
            return with_calls(store, [row.with_subscribed(self.scan.subscribed) for row in rows])

        return with_retries(self.reader.runtime, read)

    def _stored(self, start: int) -> list[str] | None:
        key = f"{self.key}-{start}"
        found = with_retries(self.reader.runtime, partial(self.reader.store.part(MongoResults).values, [key]))
        return json.loads(found[key].text) if found else None

    def _ended(self) -> Iterator[StoredEffect]:
        """Yield the tasks that have succeeded since `as_of`, if they must have matched before. A scan misses those."""
        if set(UNFINISHED_STATES).issubset(self.scan.states):
            rows = chain.from_iterable(self.reader.pages(self._changed((TaskState.SUCCEEDED,)), SEARCHED_ROWS))
            yield from (row for row in rows if row.done_at and row.done_at >= self.as_of)

    def _changed(self, states: tuple[TaskState, ...]) -> TaskScan:
        return replace(self.scan, states=states, since=max(self.scan.since or self.as_of, self.as_of))
