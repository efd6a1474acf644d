"""Values that must not be used after a fork or a monkey patch, such as locks, threads and connections.

A forked child has none of its parent's threads, shares its sockets, and may inherit a lock that is held. After gevent's
monkey patch, waiting for an earlier lock blocks every greenlet, including the one that holds it. A preloading web
server does both after it has imported the application.
"""

from __future__ import annotations

import os
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar, cast

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")

_forks = 0


def _count_fork() -> None:
    global _forks  # noqa: PLW0603 - a child can get the id of an ancestor that has exited
    _forks += 1


os.register_at_fork(after_in_child=_count_fork)


def new_lock() -> threading.Lock:
    """Return a lock of the current kind. A reference to `threading.Lock` would not follow a monkey patch."""
    return threading.Lock()


@dataclass(slots=True)
class _Slot(Generic[_T]):
    lock: threading.Lock
    value: _T | None = None


class PerProcess(Generic[_T]):
    """A value that is created on first use, and again after each fork or monkey patch. Thread-safe.

    Earlier values stay referenced, because finalizing a connection could write to the parent's socket.
    """

    def __init__(self, create: Callable[[], _T], *, survives_patch: bool = False) -> None:
        """With `survives_patch`, only a fork renews the value, and `create` must not wait for anything."""
        self._create = create
        self._survives_patch = survives_patch
        self._slots: dict[object, _Slot[_T]] = {}

    def get(self) -> _T:
        """Return the value. Only one thread creates it, and the next call tries again if that raises."""
        slot = self._slot()
        if (value := slot.value) is not None:
            return value
        with slot.lock:
            if slot.value is None:
                slot.value = self._create()
            return slot.value

    def peek(self) -> _T | None:
        """Return the value if it has been created."""
        return self._slot().value

    def swap(self, value: _T | None) -> _T | None:
        """Replace the value and return the previous one. After None, the next use creates another."""
        slot = self._slot()
        with slot.lock:
            previous, slot.value = slot.value, value
        return previous

    def _slot(self) -> _Slot[_T]:
        # The process id detects a fork in C code, which does not run Python's fork handlers.
        key = (os.getpid(), _forks, self._survives_patch or threading.Lock)
        return self._slots.get(key) or self._slots.setdefault(key, _Slot(new_lock()))


class _Proxy:
    def __init__(self, target: PerProcess[object]) -> None:
        self._target = target

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_target").get(), name)


def renewed(create: Callable[[], _T]) -> _T:
    """Call `create` now, and return a proxy for its result's attributes that calls it again after a fork or patch."""
    target: PerProcess[object] = PerProcess(create)
    target.get()
    return cast("_T", _Proxy(target))
