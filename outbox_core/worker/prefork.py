"""Keep the jobs and results of Celery's prefork pool when the broker's connection is lost.

Celery expects the broker to redeliver whatever the pool drops then. Nothing redelivers the dispatcher's work.
"""

# ruff: noqa: SLF001 - the pool has no public interface to its jobs and pipes

from __future__ import annotations

from functools import partial
from inspect import isgenerator
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


def flush_unsent(pool: Any, flush: Callable[[], None], results: Sequence[Any]) -> list[Any]:
    """Call `flush`, which discards every job that no process has accepted. Return those of `results` that are gone.

    A job that was written to a process is kept, because that process runs it.
    """
    unaccepted = [result for result in results if not result.worker_pids()]
    written = {result: result._write_to for result in unaccepted if is_written(pool, result)}
    for result in written:
        result._accepted = True
    flush()
    gone = []
    for result in results:
        result._accepted = bool(result.worker_pids())
        if result.ready():
            continue
        if result._accepted or written.get(result) in pool._pool:
            pool._cache[result._job] = result  # Celery 5.5 also forgets the running jobs.
        else:
            result.discard()
            gone.append(result)
    return gone


def is_written(pool: Any, result: Any) -> bool:
    """Return whether a job was sent to a process. One whose process exited before accepting it is queued again."""
    return result._write_to is not None and result not in pool.outbound_buffer


def keep_partial_reads(pool: Any, hub: Any) -> None:
    """Make the event loop finish reading a result that it had begun to read when the connection was lost.

    It would otherwise take the rest of that result for the start of another.
    """

    def call(function: Callable[..., None], *args: Any) -> None:
        readers = {fd: hub.readers.get(fd) for fd in pool._fileno_to_outq}
        try:
            function(*args)
        finally:
            for fd, reader in readers.items():
                if reader and isgenerator(reader[0]):
                    hub.add_reader(fd, reader[0])

    hub.reset = partial(call, hub.reset)
    pool.register_with_event_loop = partial(call, pool.register_with_event_loop)
