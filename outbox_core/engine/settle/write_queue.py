"""Group a worker's writes, and keep one that fails from delaying the others.

A group that fails is split, and its parts are tried in turn with new writes. A write that fails alone waits with its
own backoff. Writes that conflict over the same keys share a backoff, so hundreds of them cost one attempt at a time.
When those keys are free again, the thread for retries also writes that backlog, so that new writes do not wait for it.
"""

from __future__ import annotations

import logging
import math
import threading
from collections import defaultdict, deque
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, Generic, TypeVar

from outbox_core.engine.model.work_kind import MAX_GROUP_BYTES
from outbox_core.errors import OutboxError, TooLargeForCacheError, TransientError, WriteConflictError

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.work_kind import WorkKind

_T = TypeVar("_T")
_log = logging.getLogger("outbox.dispatcher")

_FIRST_BACKOFF_S = 0.025
_MAX_BACKOFF_S = 2.0
_RETRY_GAP_S = 0.05
"""After a retry has failed, other retries of its kind of work wait this long, which bounds their total cost."""

_PARTS_S = 0.1
"""New writes get a turn after the parts of failed groups have taken this long."""

_SHORT_BACKLOG = 20
"""If at most this many writes have waited for the same keys, they continue together with the new writes."""

_OUTAGE_ERRORS = 3
"""This many errors in a row suggest an outage. Halving a group with one faulty write causes at most two in a row."""

_OUTAGE_GAP_S = 0.5
_WARNING_INTERVAL_S = 60.0


@dataclass(eq=False, slots=True, kw_only=True)
class Write(Generic[_T]):
    """An item that waits in a `WriteQueue`, with what the queue needs to group and retry it."""

    item: _T
    work: WorkKind
    shares: Hashable
    """Only writes that have the same value here are grouped."""
    max_count: int
    """The most writes that its group may have."""
    size_bytes: int = 0
    keys: tuple[str, ...] = ()
    """The ordering keys and unique keys that it writes, which other transactions may have locked."""
    failures: int = 0
    """The number of failed attempts that included it."""
    had_conflict: bool = False

    @property
    def is_large(self) -> bool:
        """Whether it exceeds the bound of a group by itself."""
        return self.size_bytes > MAX_GROUP_BYTES

    @property
    def shared_cause(self) -> Hashable:
        """A value that is equal for all the writes that would meet the same conflict."""
        return (self.work.tenant_id, self.keys) if self.keys else self


@dataclass(eq=False, slots=True)
class _Backoff(Generic[_T]):
    """Writes that wait for the same cause. They are tried one at a time, and in groups once one has succeeded."""

    cause: Hashable
    writes: deque[Write[_T]] = field(default_factory=deque)
    delay_s: float = 0.0
    due_at: float = -math.inf
    group_size: int = 1
    """The most writes in its next attempt."""

    @property
    def is_backlog(self) -> bool:
        """Whether its cause seems to be over, so that its writes are tried in groups."""
        return self.group_size > 1


class WriteQueue(Generic[_T]):
    """A queue that retries each write until it has succeeded. Thread-safe.

    A worker calls `write_groups` and `write_delayed` from separate threads, so that neither a large write nor a retry
    delays a new one. `write_all` does the work of both.
    """

    def __init__(self, activity: str, clock: Clock, store: Callable[[Sequence[_T], bool], None]) -> None:
        """`store` writes a group, and is told whether it has had a conflict. It must be safe to repeat."""
        self._activity = activity
        self._clock = clock
        self._store = store
        self._lock = threading.RLock()  # Celery's cold shutdown runs in a signal handler.
        self._unwritten: dict[Write[_T], None] = {}
        self._in_progress: set[Write[_T]] = set()
        self._new: list[Write[_T]] = []
        self._parts: list[list[Write[_T]]] = []
        self._backoffs: dict[Hashable, _Backoff[_T]] = {}
        self._retry_at: dict[WorkKind, float] = {}
        self._tried_backlog = False
        """Whether the writes that `write_delayed` has tried most recently were part of a backlog."""
        self._errors_in_a_row = 0
        self._outage_until = -math.inf
        self._warned_at = -math.inf

    def __len__(self) -> int:
        return len(self._unwritten)

    @property
    def new(self) -> int:
        """The number of writes that wait for `write_groups` to group them."""
        return len(self._new)

    @property
    def has_delayed(self) -> bool:
        """Whether `write_delayed` has anything to do, now or later."""
        return bool(self._backoffs)

    def writes(self) -> list[Write[_T]]:
        """Return all the writes that have not succeeded yet, oldest first."""
        with self._lock:
            return list(self._unwritten)

    def idle_items(self) -> list[_T]:
        """Return the items that are neither stored nor being written."""
        with self._lock:
            return [write.item for write in self._unwritten if write not in self._in_progress]

    def add(self, writes: Sequence[Write[_T]]) -> None:
        """Queue writes. Never blocks."""
        with self._lock:
            self._unwritten |= dict.fromkeys(writes)
            self._new += writes

    # Writing

    def write_groups(self) -> float:
        """Try the new writes, and some parts of failed groups. Returns the seconds until more parts are due."""
        self._group_new()
        deadline = math.inf
        while group := self._take_part(deadline, self._outage_until):
            if group[0].failures:
                deadline = min(deadline, self._clock.monotonic() + _PARTS_S)
            self._try(group)
        return max(0.0, self._outage_until - self._clock.monotonic()) if self._parts else math.inf

    def write_delayed(self) -> float:
        """Try one write that is large or has failed alone, or one group of a backlog.

        Returns the seconds until another attempt is due.
        """
        now = self._clock.monotonic()
        with self._lock:
            self._retry_at = {work: at for work, at in self._retry_at.items() if at > now}
            due_at = {backoff: self._due_at(backoff) for backoff in self._idle_backoffs()}
            due = [backoff for backoff, at in due_at.items() if at <= now]
            if not due:
                return min(due_at.values(), default=math.inf) - now
            # Backlogs get every second turn, so that they neither starve the other writes nor are starved by them.
            backoff = min(
                due, key=lambda one: (one.is_backlog == self._tried_backlog, one.writes[0].is_large, one.due_at)
            )
            self._tried_backlog = backoff.is_backlog
            group = self._take_first(backoff)
        self._try(group, backoff)
        return 0.0

    def write_all(self) -> None:
        """Try every write without waiting for a backoff. Raises if any remains, and at once if MongoDB may be down."""
        failure = None
        for group, backoff in self._each_once():
            failure = self._try(group, backoff) or failure
            if failure is not None and _may_be_outage(failure):
                raise failure
        if failure is not None and self._unwritten:
            raise failure

    def _each_once(self) -> Iterator[tuple[list[Write[_T]], _Backoff[_T] | None]]:
        """Yield every group, and then the first write of each backoff, once for each cause.

        A backlog is grouped with the new writes, because no other thread will write it.
        """
        tried: set[Hashable] = set()
        while True:
            with self._lock:
                for backoff in self._idle_backoffs():
                    if backoff.is_backlog:
                        self._dissolve(backoff)
            self._group_new()
            if group := self._take_part(math.inf, -math.inf):
                yield group, None
                continue
            with self._lock:
                untried = [backoff for backoff in self._idle_backoffs() if backoff.cause not in tried]
                if not untried:
                    return
                backoff = min(untried, key=lambda one: one.due_at)
                group = self._take_first(backoff)
            tried.add(backoff.cause)
            yield group, backoff

    def _try(self, group: list[Write[_T]], backoff: _Backoff[_T] | None = None) -> OutboxError | None:
        """Write a group, and return the store's error if that fails. Any other error is raised."""
        started_at = self._clock.monotonic()
        try:
            self._store([write.item for write in group], any(write.had_conflict for write in group))
        except BaseException as error:  # A write stays queued whatever interrupts it.
            self._note_failed(group, backoff, error, self._clock.monotonic() - started_at)
            if not isinstance(error, OutboxError):
                raise
            return error
        self._note_written(group, backoff)
        return None

    # Choosing the next write

    def _group_new(self) -> None:
        with self._lock:
            new, self._new = self._new, []
            by_share = defaultdict(list)
            for write in self._unless_waiting(new):
                if write.is_large:
                    self._backoff(write).writes.append(write)
                else:
                    by_share[write.shares].append(write)
            for writes in by_share.values():
                self._parts += _groups(writes)

    def _unless_waiting(self, writes: Iterable[Write[_T]]) -> list[Write[_T]]:
        """Move the writes whose keys are known to be locked to the backoff of those keys, and return the others."""
        others = []
        for write in writes:
            if backoff := self._backoffs.get(write.shared_cause):
                backoff.writes.append(write)
            else:
                others.append(write)
        return others

    def _take_part(self, deadline: float, not_before: float) -> list[Write[_T]]:
        """Remove and return the group that has failed least often, or an empty list.

        A group that has failed before is returned only between `not_before` and `deadline`.
        """
        now = self._clock.monotonic()
        with self._lock:
            while self._parts:
                part = min(self._parts, key=lambda one: one[0].failures)
                if part[0].failures and not not_before <= now < deadline:
                    break
                self._parts.remove(part)
                if group := self._unless_waiting(part):
                    self._in_progress.update(group)
                    return group
        return []

    def _idle_backoffs(self) -> list[_Backoff[_T]]:
        return [backoff for backoff in self._backoffs.values() if backoff.writes[0] not in self._in_progress]

    def _due_at(self, backoff: _Backoff[_T]) -> float:
        return max(backoff.due_at, self._outage_until, self._retry_at.get(backoff.writes[0].work, -math.inf))

    def _take_first(self, backoff: _Backoff[_T]) -> list[Write[_T]]:
        """Return the writes of a backoff's next attempt. They stay in it until they have succeeded."""
        group = _first_group(backoff.writes, backoff.group_size)
        self._in_progress.update(group)
        return group

    def _dissolve(self, backoff: _Backoff[_T]) -> None:
        self._new += self._backoffs.pop(backoff.cause).writes

    def _backoff(self, cause: Hashable) -> _Backoff[_T]:
        return self._backoffs.setdefault(cause, _Backoff(cause))

    # The result of an attempt

    def _note_written(self, group: Sequence[Write[_T]], backoff: _Backoff[_T] | None) -> None:
        with self._lock:
            self._errors_in_a_row = 0
            self._outage_until = -math.inf
            self._in_progress.difference_update(group)
            for write in group:
                del self._unwritten[write]
            if backoff is not None:
                for _write in group:
                    backoff.writes.popleft()
                backoff.group_size = group[0].max_count
                backoff.delay_s, backoff.due_at = 0.0, self._clock.monotonic()
                if len(backoff.writes) <= _SHORT_BACKLOG:
                    self._dissolve(backoff)

    def _note_failed(
        self, group: list[Write[_T]], backoff: _Backoff[_T] | None, error: BaseException, used_s: float
    ) -> None:
        """Decide how the writes of a failed attempt continue.

        A single write waits in a backoff, and a group of new writes is split. A backlog continues in smaller groups
        after a conflict. After any other error it joins the new writes, where splitting finds the faulty write.
        """
        is_conflict = isinstance(error, WriteConflictError)
        may_be_outage = _may_be_outage(error)
        first, delay_s = group[0], 0.0
        with self._lock:
            self._in_progress.difference_update(group)
            for write in group:
                write.failures += 1
                write.had_conflict |= is_conflict
            if may_be_outage:
                self._note_possible_outage()
            if backoff is not None:
                backoff.group_size = max(1, len(group) // 2)
            if len(group) == 1:
                delay_s = self._delay(first, backoff, first.shared_cause if is_conflict else first, used_s)
            elif backoff is None:
                self._parts += _split(group)
            elif is_conflict:  # Other workers are probably writing their backlogs of the same keys.
                backoff.due_at = self._clock.monotonic() + _bounded_delay(used_s)
            else:
                self._dissolve(backoff)
        # A log handler can block, so the lock is released first.
        if may_be_outage:
            self._warn(self._activity, error)
        elif delay_s >= _MAX_BACKOFF_S:
            self._warn(f"{self._activity} of {first.work.bot_id} in tenant {first.work.tenant_id}", error)

    def _delay(self, write: Write[_T], backoff: _Backoff[_T] | None, cause: Hashable, used_s: float) -> float:
        """Move a write that has failed alone to the end of the backoff for `cause`, and return that backoff's delay."""
        now = self._clock.monotonic()
        if backoff is not None:
            self._retry_at[write.work] = now + _RETRY_GAP_S
            self._leave(backoff)
        waiting = self._backoff(cause)
        waiting.writes.append(write)
        earlier_s = backoff.delay_s if backoff else 0.0
        # A slow attempt is followed by a long gap, in which the lease can be renewed.
        waiting.delay_s = _bounded_delay(max(2 * earlier_s, waiting.delay_s, used_s))
        waiting.due_at = now + waiting.delay_s
        return waiting.delay_s

    def _leave(self, backoff: _Backoff[_T]) -> None:
        backoff.writes.popleft()
        if not backoff.writes:
            del self._backoffs[backoff.cause]

    def _note_possible_outage(self) -> None:
        self._errors_in_a_row += 1
        if self._errors_in_a_row >= _OUTAGE_ERRORS:
            self._outage_until = self._clock.monotonic() + _OUTAGE_GAP_S

    def _warn(self, what: str, error: BaseException) -> None:
        now = self._clock.monotonic()
        if now - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = now
            _log.warning("%s failed and will be retried: %s", what, error)


def _may_be_outage(error: BaseException) -> bool:
    """Return whether an error could mean that every other write would fail too."""
    return isinstance(error, TransientError) and not isinstance(error, WriteConflictError | TooLargeForCacheError)


def _bounded_delay(seconds: float) -> float:
    """Return the nearest delay between the first and the longest backoff."""
    return min(_MAX_BACKOFF_S, max(_FIRST_BACKOFF_S, seconds))


def _groups(writes: Iterable[Write[_T]]) -> Iterator[list[Write[_T]]]:
    """Divide writes into groups within the bounds of bytes and count, with the smallest writes first."""
    left = deque(sorted(writes, key=lambda one: one.size_bytes))
    while left:
        group = _first_group(left, left[0].max_count)
        for _write in group:
            left.popleft()
        yield group


def _first_group(writes: Iterable[Write[_T]], max_count: int) -> list[Write[_T]]:
    """Return as many of the first writes as the bounds of bytes and count allow, and at least one."""
    group: list[Write[_T]] = []
    size_bytes = 0
    for write in islice(writes, max_count):
        size_bytes += write.size_bytes
        if group and size_bytes > MAX_GROUP_BYTES:
            break
        group.append(write)
    return group


def _split(group: Sequence[Write[_T]]) -> list[list[Write[_T]]]:
    """Divide a group near its middle, if possible between kinds of work or keys, which tend to fail together."""
    writes = sorted(group, key=lambda one: (one.work, one.keys))
    places = range(1, len(writes))
    between_work = [at for at in places if writes[at - 1].work != writes[at].work]
    between_keys = [at for at in places if writes[at - 1].keys != writes[at].keys]
    middle = min(between_work or between_keys or places, key=lambda at: abs(2 * at - len(writes)))
    if writes[0].keys and not (between_work or between_keys) and middle > 1:
        # If the keys are locked, one failed write is enough to make all the others wait.
        return [writes[:1], writes[1:middle], writes[middle:]]
    return [writes[:middle], writes[middle:]]
