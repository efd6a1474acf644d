"""Fail a `step.transaction` whose body has not awaited a write. Python would only warn, and the rest would commit.

Such a write is a coroutine that the body has dropped, or one that is still kept somewhere and refers to the session.
`lazy_writes.py` finds the awaitables that are not coroutines.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
import warnings
from contextlib import contextmanager
from contextvars import Context
from functools import cache, partial
from itertools import chain, compress, repeat, tee
from operator import is_
from types import CoroutineType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any

from outbox_core.common.user_code import is_async, require_synchronous
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_step
from outbox_core.workflows.lazy_writes import noting_unused, writes_among

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.events.transaction import OutboxTransaction

_WITH_CLIENT = "an `async def` task passes its AsyncMongoClient as client="

_SEARCH_DEPTH = 4
"""The references from a coroutine to `self.session`: a closure's cell or `*args`, `self`, its dict, and the session."""
_SHARED = (type, ModuleType, FunctionType, Context, asyncio.Future, asyncio.AbstractEventLoop)
"""Objects that lead to the variables of other code."""


class _Body:
    """One call of a body. `handles` are the objects through which it writes, such as its session."""

    def __init__(self, handles: Sequence[object]) -> None:
        self.unawaited: list[str] = []
        self._handles = [handle for handle in handles if handle is not None]
        self._references = self._count_references()
        self._collections = _count_collections(since_generation=1)

    def note_returned(self, value: object) -> object:
        """Note the body's result if it is a coroutine, and return it."""
        if inspect.iscoroutine(value):
            self.unawaited.append(value.__qualname__)
            value.close()
        return value

    def note_dropped(self, coroutine: Any) -> bool:
        """Note a coroutine that is being freed, if it is the body's. The garbage collector also frees other code's."""
        is_own = refers_to(coroutine, self._handles) or not _is_collecting()
        if is_own:
            self.unawaited.append(coroutine.__qualname__)
        return is_own

    def note_unused(self, awaitables: dict[int, object]) -> None:
        """Note the lazy writes among the awaitables that the body has not used."""
        self.unawaited += writes_among(awaitables, partial(refers_to, handles=self._handles))

    def note_kept(self) -> None:
        """Note the coroutines that have a handle and have not started. Searches only as much memory as it must."""
        if self._count_references() <= self._references:
            return
        may_be_old = _count_collections(since_generation=1) > self._collections
        for coroutine in _coroutines(generations=3 if may_be_old else 2):
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED and refers_to(coroutine, self._handles):
                self.unawaited.append(coroutine.__qualname__)

    def _count_references(self) -> int:
        return sum(map(sys.getrefcount, self._handles))


def refers_to(awaitable: object, handles: Sequence[object]) -> bool:
    """Return whether a handle is among an awaitable's variables, or among their items or attributes."""
    values = [awaitable]
    for _ in range(_SEARCH_DEPTH):
        referents = {id(value): value for value in gc.get_referents(*values)}
        if any(id(handle) in referents for handle in handles):
            return True
        values = [value for value in referents.values() if not issubclass(type(value), _SHARED)]
    return False


_bodies: dict[int, _Body] = {}
"""The running bodies, by the id of their value of `current_step`."""


@contextmanager
def requiring_awaits(step: StoredStep, handles: Sequence[object], remedy: str) -> Iterator[Callable[[object], object]]:
    """Raise InvalidInputError if the block, in the running step, leaves a write that it has not awaited.

    Yields a function through which the block passes the body's result.
    """
    _watch_dropped_coroutines()
    key = id(current_step.get())
    body = _bodies[key] = _Body(handles)
    try:
        with noting_unused() as awaitables:
            yield body.note_returned
            body.note_unused(awaitables)
        body.note_kept()
    finally:
        del _bodies[key]
    if body.unawaited:
        raise never_awaited(step, body.unawaited[0], remedy)


def never_awaited(step: StoredStep, function: str, remedy: str) -> InvalidInputError:
    """Return the error for a call that a body has not awaited."""
    return InvalidInputError(f"step {step.label!r}: {function}() was never awaited, so nothing is committed; {remedy}")


def require_synchronous_body(step: StoredStep, body: object) -> None:
    """Raise InvalidInputError unless a body can run without `client=`."""
    what = f"the body of step {step.label!r}"
    if is_async(body):
        raise InvalidInputError(f"{what} must be neither async nor a generator, unless {_WITH_CLIENT}")
    require_synchronous(body, what)


def call_synchronous_body(
    step: StoredStep, body: Callable[[OutboxTransaction], object], transaction: OutboxTransaction
) -> object:
    """Return the body's result. Raises InvalidInputError if it has called an async function."""
    remedy = f"write through `tx.database.client`, or use an async body, for which {_WITH_CLIENT}"
    with requiring_awaits(step, [transaction, transaction.session], remedy) as returned:
        return returned(body(transaction))


@cache
def _watch_dropped_coroutines() -> None:
    """Wrap the function that Python calls when it frees a coroutine that never started, whatever the filters are."""
    module: Any = warnings
    warn = module._warn_unawaited_coroutine  # noqa: SLF001 - there is no public hook

    def note_or_warn(coroutine: object) -> None:
        body = _bodies.get(id(current_step.get()))
        if body is None or not body.note_dropped(coroutine):
            warn(coroutine)

    module._warn_unawaited_coroutine = note_or_warn  # noqa: SLF001 - as above


def _coroutines(*, generations: int) -> list[Any]:
    """Return the coroutines in the garbage collector's youngest generations.

    The search runs no Python code. `isinstance` would evaluate lazy objects, and a loop would let other threads run
    while the search refers to tuples that they are still building.
    """
    objects, copies = tee(chain.from_iterable(map(gc.get_objects, range(generations))))
    return list(compress(objects, map(is_, map(type, copies), repeat(CoroutineType))))


def _count_collections(*, since_generation: int) -> int:
    return sum(generation["collections"] for generation in gc.get_stats()[since_generation:])


def _is_collecting() -> bool:
    """Return whether the garbage collector is running, in which case it ignores a request to collect."""
    before = _count_collections(since_generation=0)
    gc.collect(0)
    return _count_collections(since_generation=0) == before
