"""Notice the lazy writes that a transaction's body creates and never runs, such as the update queries of an ODM.

A lazy write is an awaitable that is not a coroutine, and Python reports nothing when one is dropped. So the special
methods of such classes are watched while a body runs. A class still returns its own functions in the meantime.
"""

from __future__ import annotations

import inspect
import sys
import threading
from abc import ABCMeta
from contextlib import contextmanager
from functools import lru_cache, partial, wraps
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.current import current_step

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    _Notice = Callable[[object, Any], Any]

_NOT_LAZY = {"__aenter__", "__aiter__", "cancel", "send"}
"""Clients, cursors, futures and coroutines have one of these methods. They can do their work without being awaited."""

_NOT_PLAIN = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)

_BEANIE_READS = {"beanie.odm.queries.find"}
_BEANIE_WRITES = {"beanie.odm.queries.update", "beanie.odm.queries.delete"}

_REFERENCES_OF_DROPPED = 3
"""Those of the dictionary of unused awaitables, of a list of its values, and of the argument of `getrefcount`."""

_lock = threading.Lock()
_watches: list[_Watch] = []
_unused: dict[int, dict[int, object]] = {}
"""The awaitables that each running body has not used, by the id of its value of `current_step` and by their own."""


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
