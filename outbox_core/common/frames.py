"""Free the local variables that exceptions keep alive."""

from __future__ import annotations

import gc
import traceback
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import FrameType


def free_locals(errors: Iterable[BaseException]) -> None:
    """Clear the finished frames of these exceptions and of those that they refer to. Tracebacks can still be printed.

    An exception refers to each frame that it has passed, and each frame to its caller. If one of those refers to the
    exception, only the garbage collector frees their variables, and it does not run while a process is idle.
    """
    cleared: set[FrameType] = set()
    for error in _with_related(errors):
        for passed, _line in traceback.walk_tb(error.__traceback__):
            frame: FrameType | None = passed
            while frame is not None and frame not in cleared and _is_finished(frame):
                cleared.add(frame)
                caller = frame.f_back
                frame.clear()
                _ = frame.f_locals  # Before Python 3.13, a frame also has a copy of its variables. This updates it.
                frame = caller


def _with_related(errors: Iterable[BaseException]) -> list[BaseException]:
    """Add causes, contexts, members of groups, and exceptions in arguments or attributes, such as `Retry.exc`.

    Asking the garbage collector for them runs none of the application's code, which reading attributes could.
    """
    found: dict[int, BaseException] = {}
    waiting = list(errors)
    while waiting:
        error = waiting.pop()
        if id(error) in found:
            continue
        found[id(error)] = error
        held = gc.get_referents(error)
        held += gc.get_referents(*(one for one in held if type(one) in {tuple, dict}))
        waiting += [one for one in held if issubclass(type(one), BaseException)]
    return list(found.values())


def _is_finished(frame: FrameType) -> bool:
    """Return whether a frame has returned or raised. CPython's garbage collector tracks it only from then on.

    Clearing a suspended frame would close its coroutine, such as the reader of a client that several runs share.
    """
    return gc.is_tracked(frame)
