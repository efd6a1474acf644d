"""Track whether `outbox tasks check` is replaying tasks, which discards their calls and refuses their writes."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING
from weakref import WeakSet

from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

end_replay: ContextVar[Callable[[str], object] | None] = ContextVar("outbox_end_replay", default=None)
"""The function that ends the current replay by raising. Its argument describes what the task has reached."""

_checking = threading.Event()
_leftover_threads: WeakSet[threading.Thread] = WeakSet()


@contextmanager
def replaying() -> Iterator[None]:
    """Mark the whole process as replaying during the block, because tasks can start threads.

    A thread that starts in the block and outlives it still counts as replaying afterwards.
    """
    earlier = set(threading.enumerate())
    _checking.set()
    try:
        yield
    finally:
        _leftover_threads.update(one for one in set(threading.enumerate()) - earlier if not _is_shared(one))
        _checking.clear()


def _is_shared(thread: threading.Thread) -> bool:
    """Return whether a thread belongs to the outbox or its event loop, and so also serves work after the replay."""
    return thread.name.startswith(("outbox", "asyncio"))


def is_replaying() -> bool:
    """Return whether the current thread works for a replay."""
    return _checking.is_set() or (bool(_leftover_threads) and threading.current_thread() in _leftover_threads)


def refuse_replayed_write() -> None:
    """Raise if the current thread works for a replay."""
    if not is_replaying():
        return
    if end := end_replay.get():
        end("a change to the outbox outside a step")
    raise InvalidInputError("`outbox tasks check` does not let a task change the outbox")
