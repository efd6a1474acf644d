"""Compare the jobs that a worker holds with its requests and its pool, and correct any difference."""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.exceptions import WorkerLostError

from outbox_core.worker.celery.internals.pool import semaphore_queue

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.worker.celery.host import RequestHost
    from outbox_core.worker.celery.internals.pool import PreforkPool
    from outbox_core.worker.celery.request import OutboxRequest

_logger = logging.getLogger("outbox.dispatcher")

_INTERVAL_S = 1.0
_ACCEPT_CHECKS = 20
"""For how many checks an idle process may leave a job unread. It may only be slow."""


@dataclass(frozen=True, slots=True)
class _Difference:
    """`subject` identifies it from one check to the next. It is corrected when `checks` in a row have found it."""

    subject: object
    text: str
    correct: Callable[[], object]
    checks: int = 2


class PoolCheck:
    """Runs in the thread that feeds the pool. It sends no command, and does nothing for each task.

    A request is submitted again only if no process can have started it, and is ended only if its run is over.
    A waiting job needs no check, because it is released unless it starts in time.
    """

    def __init__(self, feeder: RequestHost, held: HeldJobs | None, prefork: PreforkPool | None) -> None:
        self._feeder = feeder
        self._held = held
        self._prefork = prefork
        self._semaphore: Any = feeder.consumer.controller.semaphore if prefork else None
        self._found: dict[tuple[object, str], int] = {}
        self._checked_at = 0.0

    def is_due(self) -> bool:
        """Return whether it is time for a check."""
        return time.monotonic() - self._checked_at >= _INTERVAL_S

    def run(self, requests: Sequence[OutboxRequest]) -> None:
        """Correct the differences that have lasted. One that is found once may be a change in progress."""
        self._checked_at = time.monotonic()
        earlier, self._found = self._found, {}
        try:
            for difference in list(self._differences(requests)):
                key = (difference.subject, difference.text)
                count = earlier.get(key, 0) + 1
                if count < difference.checks:
                    self._found[key] = count
                    continue
                _logger.warning("the worker and its pool disagree: %s", difference.text)
                difference.correct()
        except Exception:  # It must not end the event loop.
            _logger.exception("the pool could not be checked")

    def _differences(self, requests: Sequence[OutboxRequest]) -> Iterator[_Difference]:
        if self._held is not None:
            requested = {id(request.work) for request in requests}
            for job in self._held.running():
                if id(job) not in requested:
                    text = f"effect {job.effect.effect_id} is held but has no request; releasing it"
                    yield _Difference(job, text, partial(self._held.give_up, [job]))
        waiting = {id(args[0]) for _, args, _ in semaphore_queue(self._semaphore)}
        for request in requests:
            if not request.ended and id(request) not in waiting and (difference := self._compare(request)):
                yield difference
        if self._prefork is not None:
            yield from self._pool_differences(self._prefork)

    def _compare(self, request: OutboxRequest) -> _Difference | None:
        if not request.submitted:
            return _about(request, "never reached the pool; submitting it again", self._feeder.submit_again)
        if self._prefork is not None and request.pool_result is not None:
            difference = self._compare_with_process(self._prefork, request)
            if difference is not None:
                return difference
        elif self._has_left_pool(request.pool_result):
            return _about(request, "left the pool without a result; ending it", self._end)
        if self._feeder.has_limits and request.is_overdue():
            return _about(request, "has passed its time limit; ending it", lambda one: one.time_out())
        return None

    def _has_left_pool(self, result: Any) -> bool:
        """A pool without processes reports nothing when the function that it calls raises an exception."""
        if self._prefork is not None or self._feeder.is_solo:
            return True
        if future := getattr(result, "f", None):  # The thread pool's.
            return bool(future.done())
        return bool(getattr(result, "dead", False))

    def _compare_with_process(self, pool: PreforkPool, request: OutboxRequest) -> _Difference | None:
        result = request.pool_result
        if request.process is not None:
            if not pool.is_running(result, request.process):
                return _about(request, "is no longer run by its process; ending it", self._end)
        elif not pool.is_queued(result):
            process = pool.recipient(result)
            if process is None:
                return _about(request, "was dropped by the pool; submitting it again", self._submit_again)
            if pool.is_idle(process):
                text = "was not accepted by its process; replacing that process"
                return _about(request, text, lambda _: pool.kill(process), _ACCEPT_CHECKS)
        if not pool.knows(result):
            return _about(request, "was forgotten by the pool; restoring it", lambda _: pool.restore(result))
        return None

    def _pool_differences(self, pool: PreforkPool) -> Iterator[_Difference]:
        pool.forget_exited()
        for process in pool.unread_processes():
            text = f"the results of process {process.pid} are not read; reading them again"
            yield _Difference(process, text, partial(pool.read_again, process))
        for process in pool.wrongly_busy_processes():
            text = f"process {process.pid} is idle but counts as busy; freeing it"
            yield _Difference(process, text, partial(pool.free, process))
        semaphore = self._semaphore
        for slot in range(semaphore.initial_value - semaphore.value - pool.job_count()):
            yield _Difference(slot, "a slot is taken but has no job; freeing it", semaphore.release)

    def _submit_again(self, request: OutboxRequest) -> None:
        request.pool_result.discard()
        self._feeder.submit_again(request)

    def _end(self, request: OutboxRequest) -> None:
        """The run counts as a crash, so that a task that always ends in this way becomes a dead letter."""
        if self._prefork is not None and request.pool_result is not None:
            request.pool_result.discard()
        request.end(None, WorkerLostError("the pool returned no result"))


def _about(
    request: OutboxRequest, text: str, correct: Callable[[OutboxRequest], object], checks: int = 2
) -> _Difference:
    return _Difference(request, f"{request.name}[{request.id}] {text}", partial(correct, request), checks)
