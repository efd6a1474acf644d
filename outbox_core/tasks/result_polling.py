"""Read the results that a process waits for together, however many threads and coroutines wait."""

from __future__ import annotations

import heapq
import threading
from collections import defaultdict
from concurrent.futures import Future
from contextvars import copy_context
from itertools import count, islice
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.background import OutboxThread
from outbox_core.common.process import PerProcess
from outbox_core.common.times import real_monotonic
from outbox_core.tasks.threads import current_origin, origin

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_values import StoredValue
    from outbox_core.engine.workflows.steps import Answer
    from outbox_core.tasks.store.results import MongoResults


_ROUND_S = 0.05
_ROUND_S_PER_READ = 0.002
"""Rounds are this far apart for each further waiting read, and at most `_ROUND_S`. A lone caller is not delayed."""
_SPARE_ROUNDS = 4
"""A round is two commands. After a quiet time, this many rounds may follow each other more closely."""

_IDS_PER_READ = 10_000
_IDLE_S = 5.0


class UsualDelay:
    """Learns how long to wait before the first look, so that most such looks succeed and few are late."""

    SHORTEST_S = 0.001
    LONGEST_S = 0.015

    def __init__(self) -> None:
        self.seconds = self.LONGEST_S / 2

    def note(self, *, is_enough: bool) -> None:
        """Note whether a first look has succeeded. The delay is steady when about two in three do."""
        self.seconds = min(max(self.seconds * (0.95 if is_enough else 1.1), self.SHORTEST_S), self.LONGEST_S)


class Needs:
    """The task ids, keys and replies that one waiter reads. Its last read decides what is fetched for the next."""

    def __init__(self, task_ids: Iterable[str] = (), keys: Iterable[str] = ()) -> None:
        self.task_ids = set(task_ids)
        self.keys = set(keys)
        self.asked: set[tuple[str, str]] = set()


class Fetched:
    """What a round has read, with the reading methods of a `MongoResults`. Anything else is read on demand."""

    def __init__(self, store: MongoResults) -> None:
        self._store = store
        self._rows: dict[str, list[StoredEffect]] = {}
        self._values: dict[str, StoredValue | None] = {}
        self._answers: dict[tuple[str, str], Answer] = {}
        self.used = Needs()

    def tasks(self, task_ids: Iterable[str], tenant_id: str | None = None) -> Sequence[StoredEffect]:
        """Return the tasks with these ids, in one tenant or in all."""
        wanted = set(task_ids)
        self.used.task_ids |= wanted
        for part in _parts(wanted.difference(self._rows)):
            found = defaultdict(list)
            for row in self._store.tasks(part):
                found[row.task_id].append(row)
            self._rows |= {task_id: found[task_id] for task_id in part}
        return [row for task_id in wanted for row in self._rows[task_id] if tenant_id in {None, row.tenant_id}]

    def values(self, keys: Iterable[str]) -> Mapping[str, StoredValue]:
        """Return the values that exist."""
        wanted = set(keys)
        self.used.keys |= wanted
        for part in _parts(wanted.difference(self._values)):
            self._values |= {**dict.fromkeys(part), **self._store.values(part)}
        return {key: value for key in wanted if (value := self._values[key]) is not None}

    def answers(self, asked: Iterable[tuple[str, str]]) -> Mapping[tuple[str, str], Answer]:
        """Return the answers to at least these signals."""
        wanted = set(asked)
        self.used.asked |= wanted
        if missing := wanted.difference(self._answers):
            self._answers |= self._store.answers(missing)
        return self._answers


def _parts(items: Iterable[str]) -> Iterator[list[str]]:
    iterator = iter(items)
    while part := list(islice(iterator, _IDS_PER_READ)):
        yield part


class _Read(NamedTuple):
    at: float
    number: int
    needs: Needs
    read: Callable[[Fetched], object]
    future: Future[Any]


class ResultPoller:
    """Serves the reads that are due in one round, in a thread that ends when nothing waits."""

    def __init__(self, store_of: Callable[[], MongoResults]) -> None:
        self._store_of = store_of
        self._changed = threading.Condition()
        self._reads: list[_Read] = []
        self._numbers = count()
        self._is_running = False
        self._paced_until = 0.0

    def submit(self, needs: Needs, read: Callable[[Fetched], object], delay_s: float) -> Future[Any]:
        """Call `read` after a delay, in a copy of the current context. This updates `needs`, and never blocks."""
        future: Future[Any] = Future()
        context = copy_context()
        context.run(origin.set, current_origin())

        def in_context(fetched: Fetched) -> object:
            return context.run(read, fetched)

        with self._changed:
            if not self._is_running:
                OutboxThread(target=self._run, name="outbox-results", daemon=True).start()
                self._is_running = True
            heapq.heappush(
                self._reads, _Read(real_monotonic() + delay_s, next(self._numbers), needs, in_context, future)
            )
            self._changed.notify()
        return future

    def _run(self) -> None:
        while (due := self._take()) is not None:
            if reads := [one for one in due if one.future.set_running_or_notify_cancel()]:
                self._serve(reads)

    def _take(self) -> list[_Read] | None:
        """Wait for the next round, and return its reads. Returns None if the thread is to end."""
        with self._changed:
            while self._reads or self._changed.wait_for(lambda: self._reads, _IDLE_S):
                now = real_monotonic()
                wait_s = max(self._reads[0].at, self._paced_until - _SPARE_ROUNDS * _ROUND_S) - now
                if wait_s > 0:
                    self._changed.wait(wait_s)
                    continue
                gap_s = min((len(self._reads) - 1) * _ROUND_S_PER_READ, _ROUND_S)
                self._paced_until = max(self._paced_until, now) + gap_s
                due = []
                while self._reads and self._reads[0].at <= now:
                    due.append(heapq.heappop(self._reads))
                return due
            self._is_running = False
            return None

    def _serve(self, reads: Sequence[_Read]) -> None:
        try:
            fetched = Fetched(self._store_of())
            if len(reads) > 1:  # A lone read fetches only what it uses, which is one command for a finished call.
                fetched.tasks(task_id for one in reads for task_id in one.needs.task_ids)
                fetched.values(key for one in reads for key in one.needs.keys)
                fetched.answers(key for one in reads for key in one.needs.asked)
        except Exception as error:  # noqa: BLE001 - each waiter gets it
            for one in reads:
                one.future.set_exception(error)
            return
        for one in reads:
            fetched.used = Needs()
            try:
                value = one.read(fetched)
            except BaseException as error:  # noqa: BLE001 - decoders are user code
                one.future.set_exception(error)
            else:
                one.needs.task_ids = fetched.used.task_ids
                one.needs.keys = fetched.used.keys
                one.needs.asked = fetched.used.asked
                one.future.set_result(value)


def poller_of(outbox: Any) -> ResultPoller:
    """Return this process's poller for an outbox."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    pollers: PerProcess[ResultPoller] | None = vars(outbox).get("result_pollers")
    if pollers is None:
        pollers = vars(outbox).setdefault(
            "result_pollers", PerProcess(lambda: ResultPoller(lambda: outbox.store.part(MongoResults)))
        )
    return pollers.get()
