"""Fail a `step.transaction` whose body has not awaited a write. Python would only warn, and the rest would commit.

Such a write is a coroutine that the body has dropped, one that is still kept somewhere and refers to the session, or a
lazy write that the body creates and never runs, such as an update query of an ODM.

A lazy write is an awaitable that is not a coroutine, and Python reports nothing when one is dropped. So the special
methods of such classes are watched while a body runs. A class still returns its own functions in the meantime.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import sys
import threading
import warnings
from abc import ABCMeta
from contextlib import contextmanager
from contextvars import Context
from functools import cache, lru_cache, partial, wraps
from itertools import chain, compress, repeat, tee
from operator import is_
from types import CoroutineType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

from outbox_core.common.user_code import is_async, require_synchronous
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_step

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.events.transaction import OutboxTransaction

    _Notice = Callable[[object, Any], Any]

_WITH_CLIENT = "an `async def` task passes its AsyncMongoClient as client="

_SEARCH_DEPTH = 4
"""The references from a coroutine to `self.session`: a closure's cell or `*args`, `self`, its dict, and the session."""
_SHARED = (type, ModuleType, FunctionType, Context, asyncio.Future, asyncio.AbstractEventLoop)
"""Objects that lead to the variables of other code."""

_NOT_LAZY = {"__aenter__", "__aiter__", "cancel", "send"}
"""Clients, cursors, futures and coroutines have one of these methods. They can do their work without being awaited."""

_NOT_PLAIN = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)

_BEANIE_READS = {"beanie.odm.queries.find"}
_BEANIE_WRITES = {"beanie.odm.queries.update", "beanie.odm.queries.delete"}

_REFERENCES_OF_DROPPED = 3
"""Those of the dictionary of unused awaitables, of a list of its values, and of the argument of `getrefcount`."""

_lock = threading.Lock()
_unused: dict[int, dict[int, object]] = {}
"""The awaitables that each running body has not used, by the id of its value of `current_step` and by their own."""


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


_watches: list[_Watch] = []


class _Watch:
    """A descriptor in place of a method. It passes an instance and its bound method to `notice`."""

    def __init__(self, cls: type[Any], name: str, notice: _Notice) -> None:
        self.cls, self.name, self.notice = cls, name, notice
        self.own = vars(cls).get(name)

    def __get__(self, instance: object, owner: type) -> Any:
        if self.own is None:
            method = getattr(super(self.cls, owner if instance is None else instance), self.name)
        else:
            method = self.own.__get__(instance, owner)
        return self.notice(instance, method) if type(instance) is self.cls else method

    def remove(self) -> None:
        """Restore the class, unless the application has replaced the method."""
        if vars(self.cls).get(self.name) is not self:
            return
        if self.own is None:
            delattr(self.cls, self.name)
        else:
            setattr(self.cls, self.name, self.own)


@contextmanager
def noting_unused() -> Iterator[dict[int, object]]:
    """Yield the awaitables that the running step creates in the block, each until it is used."""
    key = id(current_step.get())
    _unused[key] = {}
    try:
        with _lock:
            for cls, name, notice in _methods_to_watch(len(sys.modules), id(object.__subclasses__()[-1])):
                if isinstance(vars(cls).get(name), FunctionType | None):
                    _watches.append(_Watch(cls, name, notice))
                    setattr(cls, name, _watches[-1])
        yield _unused[key]
    finally:
        _unused.pop(key).clear()
        with _lock:
            while _watches and not _unused:
                _watches.pop().remove()


def writes_among(unused: dict[int, object], has_session: Callable[[object], bool]) -> list[str]:
    """Return the class names of the awaitables that have the session, and of Beanie's writes that were dropped."""
    awaitables = list(unused.values())
    references = list(map(sys.getrefcount, awaitables))
    return [
        type(one).__name__
        for one, count in zip(awaitables, references, strict=True)
        if has_session(one) or (count <= _REFERENCES_OF_DROPPED and _is_from(type(one), _BEANIE_WRITES))
    ]


@lru_cache(maxsize=1)
def _methods_to_watch(_module_count: int, _newest_class_id: int) -> list[tuple[type, str, _Notice]]:
    """Search all classes, which takes milliseconds and so is repeated only for new code."""
    classes: dict[int, type] = {}
    pending: list[type] = [object]
    while pending:
        cls = pending.pop()
        if id(cls) not in classes and type(cls) in (type, ABCMeta):  # Another metaclass can run any code.
            classes[id(cls)] = cls
            pending += type.__subclasses__(cls)
    awaitables = [cls for cls in classes.values() if hasattr(cls, "__await__")]
    return [(cls, name, notice) for cls in awaitables for name, notice in _notices(cls).items()]


def _notices(cls: type) -> dict[str, _Notice]:
    """Return what to notice for each method of a class. Only Beanie's writes are known to need an `await`."""
    if _is_from(cls, _BEANIE_WRITES):
        return {"__init__": _creating, "set_session": _building, "__await__": _using, "clone": _using}
    methods = {name for name in dir(cls) if type(inspect.getattr_static(cls, name, None)) in (FunctionType, _Watch)}
    if not methods >= {"__init__", "__await__"} or methods & _NOT_LAZY or _is_from(cls, _BEANIE_READS):
        return {}
    special = {name: _using for name in methods if name.startswith("__")}
    return {**special, "__getattribute__": lambda one, get: partial(_look_up, one, get), "__init__": _creating}


def _is_from(cls: type, modules: set[str]) -> bool:
    return any(base.__module__ in modules for base in cls.__mro__)


def _using(awaitable: object, method: Any) -> Any:
    """Note a use, which may be in another thread or asyncio task than the body's."""
    for unused in list(_unused.values()):
        unused.pop(id(awaitable), None)
    return method


def _look_up(awaitable: object, get: Callable[[str], Any], name: str) -> Any:
    """Count any attribute as a use, except the one that `isinstance` reads, and a method that only builds a query."""
    if name == "__class__":
        return get(name)
    was_unused = id(awaitable) in _unused.get(id(current_step.get()), ())
    value = _using(awaitable, get)(name)
    is_method = type(value) is MethodType and value.__self__ is awaitable
    if was_unused and is_method and not any(is_kind(value) for is_kind in _NOT_PLAIN):
        return _building(awaitable, value)
    return value


def _building(awaitable: object, method: Any, *, creates: bool = False) -> Any:
    """Return a method that notes its result as unused if it is of the same class, as the query or a copy of it is."""

    @wraps(getattr(method, "__func__", method))
    def build(_self: object, /, *args: object, **kwargs: object) -> object:
        result = method(*args, **kwargs)
        built = awaitable if creates else result
        if type(built) is type(awaitable):
            _unused.get(id(current_step.get()), {})[id(built)] = built
        return result

    return MethodType(build, awaitable)


_creating = partial(_building, creates=True)
