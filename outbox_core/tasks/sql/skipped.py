"""The rows that the relay leaves in PostgreSQL, because they conflict with an open MongoDB transaction or follow one.

Nothing is stored about them. A relay that does not know of a conflict takes its row first, and meets it again.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.events.model import TenantEvent
from outbox_core.tasks.sql.rows import SqlSignal

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from outbox_core.engine.model.effect import NewTask

_FIRST_PAUSE_S = 0.02
_LONGEST_PAUSE_S = 0.5
_RETRIES_PER_BATCH = 20

Key = tuple[str, ...]


class RowKeys(NamedTuple):
    """A row must follow the earlier rows whose `own` keys include one that it `follows`."""

    own: set[Key]
    follows: set[Key]


def keys_of(contents: Iterable[list[NewTask] | SqlSignal | TenantEvent]) -> RowKeys:
    """Return the keys of what a row holds."""
    keys = RowKeys(set(), set())
    for content in contents:
        if isinstance(content, TenantEvent):
            _add(keys, ("events", content.tenant_id))
        elif isinstance(content, SqlSignal):
            _add(keys, ("task", content.task_id))
        else:
            for call in content:
                _add_call(keys, call)
    return keys


def _add(keys: RowKeys, key: Key) -> None:
    keys.own.add(key)
    keys.follows.add(key)


def _add_call(keys: RowKeys, call: NewTask) -> None:
    tenant_id = call.tenant_id
    _add(keys, ("task", call.task_id))
    for member in call.members:
        _add(keys, ("chord", member.chord_id))
    if call.chord_write:
        _add(keys, ("chord", call.chord_write.chord_id))
    if call.key:
        _add(keys, ("ordering", tenant_id, call.key.name))
    if call.unique:
        _add(keys, ("unique", tenant_id, call.unique.key))
    if call.key or call.unique:
        keys.own.add(("keyed", tenant_id))
        keys.follows.add(("named", tenant_id))
    if call.named:  # It may get any key.
        _add(keys, ("named", tenant_id))
        keys.follows.add(("keyed", tenant_id))


@dataclass(slots=True)
class _Conflict:
    keys: set[Key]
    pause_s: float = 0.0
    retry_at: float = 0.0


class SkippedRows:
    """Only the rows that conflict are tried again. Their followers are not read again until a conflict has ended."""

    def __init__(self) -> None:
        self._conflicts: dict[int, _Conflict] = {}
        self._followers: set[int] = set()
        self._keys: set[Key] = set()

    def __bool__(self) -> bool:
        return bool(self._conflicts)

    def due(self) -> set[int]:
        """Return the ids of the rows to try again in the next batch."""
        now = time.monotonic()
        due = sorted((one.retry_at, row_id) for row_id, one in self._conflicts.items() if one.retry_at <= now)
        return {row_id for _, row_id in due[:_RETRIES_PER_BATCH]}

    def ids(self) -> set[int]:
        """Return the ids of all skipped rows."""
        return {*self._conflicts, *self._followers}

    def add_conflict(self, row_id: int, keys: RowKeys) -> None:
        """Skip a row that could not be stored. Its first retry is due at once."""
        conflict = self._conflicts.setdefault(row_id, _Conflict(keys.own))
        conflict.retry_at = time.monotonic() + conflict.pause_s
        conflict.pause_s = min(max(2 * conflict.pause_s, _FIRST_PAUSE_S), _LONGEST_PAUSE_S)
        self._keys |= keys.own

    def add_if_follower(self, row_id: int, keys: RowKeys) -> bool:
        """Skip a row if it must follow a skipped one, and return whether it must."""
        if self._keys.isdisjoint(keys.follows):
            return False
        self._followers.add(row_id)
        self._keys |= keys.own
        return True

    def end_conflicts(self, row_ids: Collection[int]) -> None:
        """Forget these conflicts, and all followers. Call this between batches, so that those are read in order."""
        if not row_ids:
            return
        for row_id in row_ids:
            del self._conflicts[row_id]
        self._followers.clear()
        self._keys = {key for conflict in self._conflicts.values() for key in conflict.keys}
