"""Decide, from what one claim has read, when the calls that must wait are read again.

The calls that wait for a tenant or key are parked, and each line gets the time of its next read. Parking costs writes,
so a call is left in its queue if it will start soon and hides no other call.

For the calls that are not parked, `waits_of` computes when their stored queue is worth another claim.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from operator import itemgetter
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import join_key
from outbox_core.engine.limits.charges import read_charges
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.limits.controls import UNCERTAIN_WAIT_S
from outbox_core.engine.limits.limiters import RESERVED_FOR
from outbox_core.engine.limits.lines import ANY_TENANT, LINE, LONGEST_SLEEP, LineChange, line_id
from outbox_core.engine.limits.quotas import BURST_S
from outbox_core.engine.limits.turns import QueueLimit
from outbox_core.engine.model.stored_queues import StoredQueue

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.choice import Candidate
    from outbox_core.engine.limits.claiming.reading import Reading
    from outbox_core.engine.limits.lines import Line, Row
    from outbox_core.engine.limits.store.lines_mongo import MongoLines
    from outbox_core.engine.runtime import EngineRuntime

LONG_WAIT_S = 2.0
"""Calls that wait longer are parked, so that the polls in between do not find them."""

_RECHECK = timedelta(seconds=1.5)
"""How often a line is read that waits for a run to end. The worker that has made the run reads it at once."""

_SOONEST = timedelta(milliseconds=50)
_BULK = 1_000
_MANY = 8
_BULK_GAP = timedelta(seconds=1)
"""The least time between two writes that park _MANY calls in one line. Concurrent ones would move the same calls."""

_KEY_GAP_S = BURST_S / 2
"""The least wait for a key. Many keys open one after another, and their limiters save the rate that is used late."""


class Parking:
    """The changes to lines at the end of one claim. Its methods may raise TransientError."""

    def __init__(self, store: MongoLines, reading: Reading) -> None:
        self._store = store
        self._reading = reading
        self._queue = reading.source.queue
        self._rules = reading.rules
        self._moving: dict[QueueLimit, list[Row]] = defaultdict(list)
        self.wake_times: list[datetime] = []
        """When the lines that were written or read are due."""
        self.has_uncovered_calls = False
        """Whether the changes let the next claim read other lines, or other calls of a line."""

    @property
    def has_calls(self) -> bool:
        """Whether any call is to be parked."""
        return bool(self._moving)

    def add(self, waiting: Sequence[Candidate]) -> list[Candidate]:
        """Plan to park those of the calls that need it, and return the ones that stay in their queue or line."""
        staying = []
        for call in waiting:
            limit = self._line_for(call)
            if limit is None or limit.key == call.line:
                staying.append(call)
            else:
                self._moving[limit].append(call.row)
        for limit, rows in list(self._moving.items()):
            is_backlog = len(rows) >= _MANY and not any(row.get(LINE) for row in rows)
            if is_backlog and self._is_being_filled(limit) and not self._reading.is_complete:
                del self._moving[limit]
        return staying

    def _is_being_filled(self, limit: QueueLimit) -> bool:
        line = self._reading.lines.get(limit.key)
        return line is not None and line.has_calls and abs(self._reading.now - line.parked_at) < _BULK_GAP

    def _line_for(self, call: Candidate) -> QueueLimit | None:
        reading = self._reading
        blocker = call.blocker()
        limit = blocker if blocker and blocker.quota.is_divided else call.behind
        if limit is None or not reading.rules.may_park or any(one.is_held_for_all for one in call.limits):
            return None
        hides_others = bool(call.line) or (limit.quota.per_key and not reading.is_complete)
        line = reading.lines.get(call.behind.key) if call.behind else None
        is_behind_unread = line is not None and line.first is None
        return limit if hides_others or is_behind_unread or limit.recheck_s > LONG_WAIT_S else None

    def add_in_bulk(self, paused: Collection[str]) -> bool:
        """Plan to park many more calls in the same lines. Returns whether there may be still more."""
        reading = self._reading
        source = reading.source
        full = {limit.key: limit for limit in self._moving if not (limit.is_open or self._is_being_filled(limit))}
        keys = {join_key(one.quota.key, one.ref.digest) for one in full.values() if one.quota.per_key}
        tenant_ids = {one.tenant_id for one in full.values() if one.recheck_s > LONG_WAIT_S}
        if keys:
            rows = reading.surveys.of_keys(source, keys, _BULK, reading.now)
        else:
            rows = reading.surveys.of_tenants(source, tenant_ids, _BULK, reading.now) if tenant_ids else ()
        for row in reading.have_charges(rows):
            refs = reading.rules.refs(row["tenant_id"], read_charges(row))
            limit = next((full[ref.key] for ref in refs if ref.key in full), None)
            if limit and row["_id"] not in reading.calls and row["tenant_id"] not in paused:
                self._moving[limit].append(row)
        return len(rows) == _BULK

    def unpark_obstacles(self, paused: Collection[str]) -> bool:
        """Take the calls out of their lines that would block them. Returns whether there were any."""
        reading = self._reading
        count = 0
        for line in reading.lines.values():
            rows = line.first or ()
            is_batch = reading.rules.flow.batch is not None
            tenant_ids = {one["tenant_id"] for one in rows if one["tenant_id"] in paused or not reading.is_due(one)}
            if rows and (is_batch or tenant_ids):
                count += self._store.unpark(self._queue, line.limiter_key, None if is_batch else tenant_ids)
        return count > 0

    def write(self, started_ids: Collection[str]) -> None:
        """Write the lines, and then park the calls."""
        reading = self._reading
        gone = {*started_ids, *reading.lacking, *(row["_id"] for rows in self._moving.values() for row in rows)}
        read = [line for line in reading.lines.values() if line.first is not None]
        changes = [change for line in read if (change := self._change(line, gone))]
        opened = {limit.key: self._wake_time(limit) for limit in self._moving}
        self.wake_times += opened.values()
        has_other_lines = reading.may_hide_lines and any(map(self._ends_turn, changes))
        has_other_calls = any(row.get(LINE) for rows in self._moving.values() for row in rows)
        self.has_uncovered_calls = has_other_lines or has_other_calls
        if changes or opened:
            self._store.change(self._queue, self._rules.digest, changes, opened)
        if opened:
            calls = {limit.key: rows for limit, rows in self._moving.items()}
            self._store.park(self._queue, calls, reading.now, reading.source.default_queue)
            self._wake_if_relaxed()

    def _ends_turn(self, change: LineChange) -> bool:
        now = self._reading.now
        is_later = change.wake_at is None or change.wake_at > now
        return change.line.rules != self._rules.digest or (change.line.wake_at <= now and is_later)

    def _change(self, line: Line, gone: Collection[str]) -> LineChange | None:
        """Return the change to a line whose first calls were read, or None if it needs none."""
        now = self._reading.now
        first = line.first or ()
        left = [row for row in first if row["_id"] not in gone]
        if not (left or line.has_more):
            return self._emptied(line)
        limit = self._reading.limits.get(line.limiter_key)
        wake_at = self._wake_time(limit) if limit else now
        self.wake_times.append(wake_at)
        if wake_at > now:
            is_current = line.wake_at > now and abs(wake_at - line.wake_at) < _RECHECK / 2
        else:  # A line that was served goes behind the other due ones.
            was_served = len(left) < len(first) or not left
            is_current = line.wake_at <= now and not (was_served and self._reading.may_hide_lines)
        is_unchanged = is_current and line.has_calls and line.rules == self._rules.digest
        return None if is_unchanged else LineChange(line, wake_at, has_calls=True)

    def _emptied(self, line: Line) -> LineChange | None:
        """An empty line is read at growing intervals, until no call can still be on its way into it."""
        now = self._reading.now
        age = now - line.parked_at
        if not line.first and age > RESERVED_FOR:
            return LineChange(line, None)
        if not line.has_calls and line.wake_at > now and line.rules == self._rules.digest:
            return None
        return LineChange(line, now + (RESERVED_FOR if line.first else min(RESERVED_FOR, max(_SOONEST, 3 * age))))

    def _wake_time(self, limit: QueueLimit) -> datetime:
        """A hold of the whole limit is left out, because its end wakes no line."""
        if limit.is_open or limit.is_held_for_all:
            return self._reading.now
        wait = min(timedelta(seconds=limit.recheck_s), LONGEST_SLEEP) if limit.recheck_s else _RECHECK
        return limit.limiter.now + wait

    def _wake_if_relaxed(self) -> None:
        """Read the limiters of new lines again, because a change to one could not wake a line that did not exist."""
        reading = self._reading
        new = [limit for limit in self._moving if limit.key not in reading.lines and limit.recheck_s > LONG_WAIT_S]
        if not new:
            return
        survey = reading.surveys.limiters(reading.source, [limit.key for limit in new])
        latest = {limit: QueueLimit(limit.ref, self._queue, survey) for limit in new}
        relaxed = [old for old, now in latest.items() if self._wake_time(now) < self._wake_time(old) - _RECHECK / 2]
        self._store.wake([line_id(limit.key, self._queue) for limit in relaxed])


class Wait(NamedTuple):
    """The time after which a claim for a tenant in a stored queue may succeed."""

    queue: str
    tenant_id: str
    seconds: float
    is_reserved: bool = False
    """Whether no other queue may use that start."""
    may_be_earlier: bool = True
    """Whether it may end before the wait that an earlier claim has computed."""


def note_waits(runtime: EngineRuntime, reading: Reading) -> None:
    """Note the long waits of whole limits and of tenants' batches, so that polls lead to no claims meanwhile."""
    rules = reading.rules
    for limit in reading.limits.values():
        now = limit.limiter.now
        if not limit.quota.is_divided:
            wait_s = replace(limit.limiter, ahead=()).rate_wait_s if limit.wait_s else 0.0
            is_certain = rules.is_plain and not limit.limiter.debt
            runtime.controls.note_wait(limit.key, now, wait_s if is_certain else min(wait_s, UNCERTAIN_WAIT_S))
        elif rules.flow.batch and limit.limiter.wait_s > LONG_WAIT_S:
            wait_s = min(limit.limiter.wait_s, UNCERTAIN_WAIT_S)
            runtime.controls.note_filling(rules.queue, limit.tenant_id, now, wait_s)


def waits_of(
    reading: Reading,
    tenant_ids: Sequence[str],
    staying: Sequence[Candidate],
    wake_times: Sequence[datetime],
    filling_s: Mapping[str, float],
) -> list[Wait]:
    """Return each tenant's wait for its common limiters or else for its first call, and the wait for the first line."""
    rules = reading.rules
    queue = rules.planned_queue
    is_for_all = rules.scope is ClaimScope.ALL_TENANTS
    lines_s = _shortest((wake_at - reading.now).total_seconds() for wake_at in wake_times)
    waits = []
    if lines_s and not is_for_all:
        waits.append(Wait(str(StoredQueue.parse(rules.queue).parked), ANY_TENANT, lines_s))
    for tenant_id in tenant_ids:
        common = (_wait_for(limit, filling_s) for limit in reading.common_to(tenant_id))
        common_s, is_reserved = max(common, key=itemgetter(0), default=(0.0, False))
        own = [call for call in staying if is_for_all or call.tenant_id == tenant_id]
        calls_s = _shortest([*(call.wait_s for call in own), lines_s if is_for_all else 0.0])
        if common_s:
            waits.append(Wait(queue, tenant_id, common_s, is_reserved, not rules.is_plain))
        elif calls_s:
            waits.append(Wait(queue, tenant_id, calls_s))
    return waits


def _wait_for(limit: QueueLimit, filling_s: Mapping[str, float]) -> tuple[float, bool]:
    """Return the seconds until a limiter or a filling batch needs another claim, and whether that start is reserved."""
    if limit.key in filling_s and not limit.was_asked:
        return min(limit.wait_s or math.inf, filling_s[limit.key]), True
    return limit.wait_s, limit.is_reserved


def _shortest(seconds: Iterable[float]) -> float:
    """Return the shortest of the waits for keys, or 0 if there is none."""
    return min((max(one, _KEY_GAP_S) for one in seconds if one > 0), default=0.0)
