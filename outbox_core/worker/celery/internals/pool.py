"""Patches and private names of Celery's prefork pool and requests, and of billiard."""

from __future__ import annotations

import logging
import signal
from functools import partial
from inspect import isgenerator
from typing import TYPE_CHECKING, Any

import billiard.pool
from billiard.pool import ACK, READY
from celery.worker.request import Request

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


_logger = logging.getLogger("outbox.dispatcher")

_RESULT_GAP_S = 0.5
"""How long a process may pause while it writes a result that is larger than its pipe."""


class PreforkPool:
    """Wraps the pool of a worker that has an event loop, and may be used only there.

    Celery expects the broker to redeliver whatever the pool drops, but nothing redelivers the dispatcher's work. The
    pool has no public interface to its jobs and pipes.

    A `result` is the pool's record of one job, and `own_results` returns those of the dispatcher's requests. What a
    process is running is taken from its own messages, not from those records.
    """

    def __init__(self, task_pool: Any, hub: Any, own_results: Callable[[], Sequence[Any]]) -> None:
        self._pool = pool = task_pool._pool
        self._hub = hub
        self._own_results = own_results
        self._job_by_pid: dict[int, int] = {}
        self._pid_by_job: dict[int, int] = {}
        handlers = pool._result_handler.state_handlers
        handlers[ACK] = partial(self._on_accepted, handlers[ACK])
        handlers[READY] = partial(self._on_finished, handlers[READY])
        hub.reset = partial(self._keep_partial_reads, hub.reset)
        pool.register_with_event_loop = partial(self._keep_partial_reads, pool.register_with_event_loop)
        pool._on_soft_timeout = partial(self._read_before_limit, pool._on_soft_timeout)
        pool._on_hard_timeout = partial(self._read_before_limit, pool._on_hard_timeout)

    def _read_before_limit(self, apply_limit: Callable[..., None], job: int, *rest: Any) -> None:
        """The event loop fires its timers before it reads, so after a delay it would end a job that has finished."""
        for process in list(self._pool._pool):
            while self._job_by_pid.get(process.pid) == job and self._read_from(process):
                pass
        apply_limit(job, *rest)

    def _read_from(self, process: Any) -> bool:
        """Read what a process has written, as the event loop would. Returns False if there was nothing."""
        read, args = self._hub.readers.get(process.outqR_fd) or (None, ())
        is_partly_read = isgenerator(read)
        try:
            if read is None or not process.outq._reader.poll(_RESULT_GAP_S if is_partly_read else 0):
                return False
            if is_partly_read:
                next(read, None)
            else:
                read(*args)
        except (OSError, EOFError):  # The process has exited.
            self._hub.remove_reader(process.outqR_fd)
            return False
        return True

    def _on_accepted(self, handle: Callable[..., None], job: int, part: Any, at: float, pid: int, *rest: Any) -> None:
        self._job_by_pid[pid] = job
        self._pid_by_job[job] = pid
        if job not in self._pool._cache:
            self._restore_own(job)
        handle(job, part, at, pid, *rest)

    def _on_finished(self, handle: Callable[..., None], job: int, *rest: Any) -> None:
        self._job_by_pid.pop(self._pid_by_job.pop(job, 0), None)
        if job not in self._pool._cache:
            self._restore_own(job)
        handle(job, *rest)

    def _restore_own(self, job: int) -> None:
        """The pool ignores a message about a job that it has forgotten."""
        for result in self._own_results():
            if result._job == job:
                _logger.warning("the worker and its pool disagree: job %d was forgotten by the pool; restoring it", job)
                self.restore(result)

    def _keep_partial_reads(self, function: Callable[..., None], *args: Any) -> None:
        """Finish reading a result that is partly read. Its rest would otherwise be taken for the start of another."""
        readers = {fd: self._hub.readers.get(fd) for fd in self._pool._fileno_to_outq}
        try:
            function(*args)
        finally:
            for fd, reader in readers.items():
                if reader and isgenerator(reader[0]):
                    self._hub.add_reader(fd, reader[0])

    def flush(self, flush: Callable[[], None]) -> list[Any]:
        """Call `flush`, which discards every job that no process has accepted, and return our results that are gone.

        A job that was written to a process is kept, because that process runs it.
        """
        recipients = {result: self.recipient(result) for result in self._own_results()}
        for result, process in recipients.items():
            result._accepted = result._accepted or process is not None
        flush()
        gone = []
        for result in self._own_results():  # A job that ended during the flush may have made room for another.
            result._accepted = bool(result.worker_pids())
            if result._accepted or recipients.get(result) in self._pool._pool:
                self.restore(result)  # Celery 5.5 also forgets the running jobs.
            elif not result.ready():
                result.discard()
                gone.append(result)
        return gone

    # Jobs

    def job_count(self) -> int:
        """Return the number of jobs that are queued or running, including ordinary tasks."""
        return len(self._pool._cache)

    def knows(self, result: Any) -> bool:
        """Return whether the pool has the record of a job."""
        return result._job in self._pool._cache

    def restore(self, result: Any) -> None:
        """Give the pool the record of an unfinished job again."""
        if not result.ready():
            self._pool._cache[result._job] = result

    def is_queued(self, result: Any) -> bool:
        """Return whether a job waits for a process. It does so again if its process exited before accepting it."""
        return result in self._pool.outbound_buffer

    def write_queued(self) -> None:
        """Write the waiting jobs to free processes now. The event loop would first poll the pipe of every process."""
        pool = self._pool
        if pool.outbound_buffer and self._hub.consolidate_callback is not None:
            free = sorted(pool._all_inqueues - pool._busy_workers - pool._active_writes)
            self._hub.consolidate_callback(free[: len(pool.outbound_buffer)])

    def unqueue(self, result: Any) -> None:
        """Remove a job that waits for a process, and free its slot."""
        self._pool.outbound_buffer.remove(result)
        result.discard()
        self._pool._putlock.release()

    def recipient(self, result: Any) -> Any:
        """Return the process that a job was written to, unless the pool has replaced it."""
        if self.is_queued(result) or result._write_to not in self._pool._pool:
            return None
        return result._write_to

    def is_running(self, result: Any, process: Any) -> bool:
        """Return whether a process of the pool has accepted this job last, and has not finished it."""
        return process in self._pool._pool and self._job_by_pid.get(process.pid) == result._job

    # Processes

    def is_idle(self, process: Any) -> bool:
        """Return whether a process has finished the last job that it accepted."""
        return process.pid not in self._job_by_pid

    def kill(self, process: Any) -> None:
        """Kill a process. The pool replaces it, and queues a job that it had not accepted again."""
        self._pool.terminate_job(process.pid, signal.SIGKILL)

    def forget_exited(self) -> None:
        """Drop what is known about jobs that will never finish."""
        pids = {process.pid for process in self._pool._pool}
        self._job_by_pid = {pid: job for pid, job in self._job_by_pid.items() if pid in pids}
        self._pid_by_job = {job: pid for pid, job in self._job_by_pid.items()}

    def unread_processes(self) -> list[Any]:
        """Return the processes whose messages the event loop does not wait for."""
        return [process for process in self._pool._pool if process.outqR_fd not in self._hub.readers]

    def read_again(self, process: Any) -> None:
        """Make the event loop wait for the messages of a process."""
        self._pool._fileno_to_outq[process.outqR_fd] = process
        self._hub.add_reader(process.outqR_fd, self._pool.handle_result_event, process.outqR_fd)

    def wrongly_busy_processes(self) -> list[Any]:
        """Return the processes that are given no job, although they have none."""
        recipients = {result._write_to for result in self._pool._cache.values()}
        busy = [process for process in self._pool._pool if process.inqW_fd in self._pool._busy_workers]
        return [process for process in busy if self.is_idle(process) and process not in recipients]

    def free(self, process: Any) -> None:
        """Let the pool give a process its next job."""
        self._pool._busy_workers.discard(process.inqW_fd)


def accepting_process(pool: Any, result: Any, pid: int) -> Any:
    """Return the process that has just accepted a job of Celery's prefork pool, with or without an event loop."""
    process = getattr(result, "_write_to", None)
    if process is not None and process.pid == pid:
        return process
    return pool._pool._process_by_pid(pid)[0]


def set_time_limits(result: Any, soft_s: float | None, hard_s: float | None) -> None:
    """Set a job's limits before a process accepts it. The prefork pool puts the worker's defaults in place of None."""
    if hasattr(result, "_soft_timeout"):
        result._soft_timeout = soft_s
        result._timeout = hard_s


def semaphore_queue(semaphore: Any) -> Any:
    """Return the deque of the calls that wait for the worker's semaphore, or an empty tuple if it has none."""
    return getattr(semaphore, "_waiting", ())


def shorten_process_exit(tenths: int) -> None:
    """Limit how long an exiting pool process waits for its results to be read."""
    billiard.pool.GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT = tenths


class RequestHooks(Request):
    """Gives public names to the state that Celery's request keeps about its termination."""

    _already_cancelled = False  # Celery 5.5 lacks it.
    _already_revoked = False

    @property
    def is_cancelled(self) -> bool:
        """Whether the run was told to end without being revoked."""
        return self._already_cancelled

    def mark_cancelled(self) -> None:
        """Record that."""
        self._already_cancelled = True

    def terminate_when_accepted(self, pool: Any, signal: Any) -> None:
        """Make Celery call `terminate` once a process has accepted the request."""
        self._terminate_on_ack = (pool, signal)

    def announce_terminated(self, reason: str, signum: int) -> None:
        """Send the event and the signal, and store the result, of a terminated task, once."""
        if not self._already_revoked:
            self._already_revoked = True
            self._announce_revoked(reason, terminated=True, signum=signum, expired=False)

    @property
    def given_reprs(self) -> tuple[Any, Any]:
        """The sender's `argsrepr` and `kwargsrepr`, for a subclass that overrides those properties."""
        return self._argsrepr, self._kwargsrepr
