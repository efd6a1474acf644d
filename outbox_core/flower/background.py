"""Keep MongoDB off Flower's event loop, and slow counts out of page loads."""

from __future__ import annotations

import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from outbox_core.effects.dead_letters import SettleReport
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable

_WAIT_S = 0.5
_FRESH_S = 2.0
_STALE_S = 60.0
_COST_FACTOR = 10
"""A count is reused for this many times as long as it took, which bounds the load on the database."""

_MAX_KEPT = 100
_MAX_JOBS = 8


@dataclass(slots=True)
class _Count:
    latest: Future[Any]
    previous: Future[Any] | None
    fresh_until: float = float("inf")


@dataclass(slots=True)
class Job:
    """An operator's action. `result` is its summary, `back` the page to return to, and `total` the previewed count."""

    title: str
    back: str
    total: int
    report: SettleReport = field(default_factory=SettleReport)
    stopped: bool = False
    result: Future[str] = field(default_factory=Future)

    def stopping(self) -> bool:
        """Return whether an operator stopped it or Flower is exiting."""
        return self.stopped or not threading.main_thread().is_alive()


class Background:
    """The tab's threads, cached counts and recent jobs. They are separate from Flower's, which an outage would fill."""

    def __init__(self) -> None:
        self.pages = ThreadPoolExecutor(8, "outbox-pages")
        self.jobs: dict[str, Job] = {}
        self._counting = ThreadPoolExecutor(3, "outbox-counts")
        self._counts: dict[Hashable, _Count] = {}
        self._lock = threading.Lock()

    def count(self, key: Hashable, read: Callable[[], object]) -> Any:
        """Return a recent result of `read`, or raise its error. Returns None while the first read is in progress."""
        with self._lock:
            now, count = time.monotonic(), self._counts.pop(key, None)
            if count is None or now > count.fresh_until:
                previous = count.latest if count and now < count.fresh_until + _STALE_S else None
                count = _Count(Future(), previous)
                count.latest = self._counting.submit(_timed, count, read)
            self._counts[key] = count
            if len(self._counts) > _MAX_KEPT:
                del self._counts[next(iter(self._counts))]
        usable = count.latest if wait([count.latest], _WAIT_S).done else count.previous
        return None if usable is None else usable.result()

    def start(self, job_id: str, job: Job, work: Callable[[], str]) -> None:
        """Run a job in its own thread, and wait briefly for it. Raises InvalidInputError if too many are running."""
        with self._lock:
            finished = [key for key, one in self.jobs.items() if one.result.done()]
            if len(self.jobs) - len(finished) >= _MAX_JOBS:
                raise InvalidInputError(f"{_MAX_JOBS} actions are running; wait for one, or stop it")
            for key in finished[:-_MAX_KEPT]:
                del self.jobs[key]
            self.jobs[job_id] = job
        threading.Thread(target=self._run, args=(job, work), name="outbox-action").start()
        wait([job.result], _WAIT_S)

    def _run(self, job: Job, work: Callable[[], str]) -> None:
        try:
            job.result.set_result(work())
        except Exception as error:  # noqa: BLE001 - shown on the job's page
            job.result.set_exception(error)
        with self._lock:
            self._counts.clear()


def _timed(count: _Count, read: Callable[[], object]) -> object:
    started, keep_s = time.monotonic(), _FRESH_S
    try:
        result = read()
        keep_s = max(_FRESH_S, _COST_FACTOR * (time.monotonic() - started))
        return result
    finally:
        count.fresh_until = time.monotonic() + keep_s
