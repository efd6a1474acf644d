"""Track the timeouts of asyncio that one run has set, and tell whether one of them limits the current asyncio task."""

from __future__ import annotations

import asyncio
import inspect
from itertools import pairwise
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

AS_COMPLETED = frozenset({"as_completed.<locals>._on_timeout", "_AsCompletedIterator._handle_timeout"})
"""What `asyncio.as_completed` schedules, after it has created its tasks."""

TIMEOUT_CALLBACKS = frozenset({"Timeout._on_timeout", "_release_waiter", "CancelScope._timeout", *AS_COMPLETED})
"""Also what `asyncio.timeout`, `async_timeout`, `asyncio.wait`, `wait_for` and AnyIO schedule."""


class _Timer(NamedTuple):
    handle: asyncio.TimerHandle
    children: WeakSet[asyncio.Task[Any]]
    """The tasks that its task has created since it was set."""


class Timers:
    """The timeouts of each asyncio task of a run."""

    def __init__(self) -> None:
        self._timers: WeakKeyDictionary[asyncio.Future[Any], list[_Timer]] = WeakKeyDictionary()

    def add(self, task: asyncio.Task[Any], handle: asyncio.TimerHandle, children: Iterable[asyncio.Task[Any]]) -> None:
        """Note a timeout of a task and of some earlier `children`, and forget those that have ended."""
        self._timers[task] = [*self._pending(task), _Timer(handle, WeakSet(children))]

    def add_child(self, parent: asyncio.Task[Any], child: asyncio.Task[Any]) -> None:
        """Note that a task was created under its parent's timeouts, as in a task group."""
        for timer in self._timers.get(parent, ()):
            timer.children.add(child)

    def limit(self, lineage: list[asyncio.Task[Any]]) -> bool:
        """Return whether a timeout limits the first of these tasks, each of which was created by the next one."""
        if not self._timers:
            return False
        pairs = pairwise(lineage)
        is_inherited = any(child in timer.children for child, parent in pairs for timer in self._pending(parent))
        return is_inherited or any(map(self._pending, _with_awaiters(lineage[:1])))

    def clear(self) -> None:
        """Forget all timeouts. One that has fired would keep its task alive."""
        self._timers.clear()

    def _pending(self, task: asyncio.Future[Any]) -> list[_Timer]:
        now = task.get_loop().time()
        return [one for one in self._timers.get(task, ()) if not one.handle.cancelled() and one.handle.when() > now]


def _with_awaiters(futures: Iterable[asyncio.Future[Any]]) -> set[asyncio.Future[Any]]:
    """Return the futures, and all that await them, even through others."""
    found = set(futures)
    unread = list(found)
    while unread:
        awaiters = set(_awaiters(unread.pop())) - found
        found |= awaiters
        unread += awaiters
    return found


def _awaiters(future: asyncio.Future[Any]) -> Iterator[asyncio.Future[Any]]:
    """Yield the tasks and futures that await a future. Asyncio has no public way to tell."""
    for callback, _context in getattr(future, "_callbacks", None) or ():
        owner = getattr(callback, "__self__", None)
        held = [owner, getattr(owner, "_on_completed_fut", None)]  # A task, or a task group at its end.
        if getattr(getattr(callback, "func", callback), "__module__", "") == asyncio.tasks.__name__:
            held += getattr(callback, "args", ())  # `wait_for` on Python 3.11.
            if inspect.isfunction(callback):  # `gather`, `shield` or `wait`.
                held += map(inspect.getclosurevars(callback).nonlocals.get, ("outer", "waiter"))
        yield from (one for one in held if asyncio.isfuture(one) and not one.done())
