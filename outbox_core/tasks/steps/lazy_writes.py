"""Notice the lazy writes that a transaction's body creates and never runs, such as the update queries of an ODM.

A lazy write is an awaitable that is not a coroutine. Python reports nothing when one is dropped, so the methods of
such classes are wrapped. Outside a body, the wrappers change nothing.
"""

from __future__ import annotations

import inspect
import re
import sys
from contextlib import contextmanager, suppress
from functools import lru_cache, partial, wraps
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.current import current_step

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

_NOT_LAZY = ("__aenter__", "__aiter__", "cancel", "send")
"""Clients, cursors, futures and coroutines have one of these methods. They can do their work without being awaited."""

_READ = re.compile(r"(Find|Select|Get|Read)(One|Many)?(Query)?$")
_WRITE = re.compile(r"(Insert|Update|Upsert|Replace|Delete)(One|Many)?(Query)?$")

_REFERENCES_OF_DROPPED = 2
"""Those of the dictionary of unused awaitables, and of the argument of `getrefcount`."""

_unused: dict[int, dict[int, object]] = {}
"""The awaitables that each running body has not used, by the id of its value of `current_step` and by their own."""


@contextmanager
def noting_unused() -> Iterator[dict[int, object]]:
    """Yield the awaitables that the running step creates in the block, each until it is used."""
    _wrap_classes(len(sys.modules), id(object.__subclasses__()[-1]))
    key = id(current_step.get())
    _unused[key] = {}
    try:
        yield _unused[key]
    finally:
        _unused.pop(key).clear()


def writes_among(unused: dict[int, object], has_session: Callable[[object], bool]) -> list[str]:
    """Return the class names of the awaitables that count as writes. Only the name shows what one would have done.

    One that has the session counts, unless it is named as a read. One without the session counts if it is named as a
    write and has been dropped, because otherwise it can still be awaited after the commit.
    """
    references = list(map(sys.getrefcount, unused.values()))
    writes = []
    for awaitable, count in zip(unused.values(), references, strict=True):
        name = type(awaitable).__name__
        is_dropped_write = _WRITE.search(name) and count <= _REFERENCES_OF_DROPPED
        if is_dropped_write or (has_session(awaitable) and not _READ.search(name)):
            writes.append(name)
    return writes


@lru_cache(maxsize=1)
def _wrap_classes(_module_count: int, _newest_class_id: int) -> None:
    """Wrap the methods of every lazy awaitable. The search takes milliseconds, so it is repeated only for new code."""
    awaitables = [cls for cls in _with_subclasses([object]) if "__await__" in vars(cls)]
    for cls in filter(_is_lazy, _with_subclasses(awaitables)):
        with suppress(TypeError, AttributeError):  # The class is immutable.
            _wrap_methods(cls)


def _with_subclasses(classes: list[type]) -> Iterable[type]:
    found: dict[int, type] = {}
    while classes:
        cls = classes.pop()
        if id(cls) not in found:
            found[id(cls)] = cls
            classes += type.__subclasses__(cls)
    return found.values()


def _is_lazy(cls: type) -> bool:
    """Only the namespaces are read, because a metaclass can run any code for a missing attribute."""
    for base in cls.__mro__:
        if method := vars(base).get("__await__"):
            is_concrete = inspect.isfunction(method) and not getattr(method, "__isabstractmethod__", False)
            return is_concrete and not any(inspect.getattr_static(cls, name, None) for name in _NOT_LAZY)
    return False


def _wrap_methods(cls: type) -> None:
    for name in dir(cls):
        method = inspect.getattr_static(cls, name, None)
        is_public = name in {"__init__", "__await__"} or not name.startswith("_")
        if is_public and inspect.isfunction(method) and not hasattr(method, "outbox_notes_use"):
            call = method if name in vars(cls) else partial(_call_inherited, cls, name)
            wrapper = wraps(method)(_wrapper(name, call, is_async=inspect.iscoroutinefunction(method)))
            vars(wrapper)["outbox_notes_use"] = True
            setattr(cls, name, wrapper)


def _call_inherited(cls: type[Any], name: str, self: object, /, *args: object, **kwargs: object) -> object:
    """Look the method up for each call, because a subclass can put another base class before the one that has it."""
    return getattr(super(cls, self), name)(*args, **kwargs)


def _wrapper(name: str, method: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
    """An awaitable is used once it is awaited, an async method of it runs, or a method returns another awaitable."""

    def create(self: object, /, *args: object, **kwargs: object) -> None:
        method(self, *args, **kwargs)
        _note_created(self)

    def start(self: object) -> object:
        _note_used(self)
        return method(self)

    async def run(self: object, /, *args: object, **kwargs: object) -> object:
        _note_used(self)
        return await method(self, *args, **kwargs)

    def build(self: object, /, *args: object, **kwargs: object) -> object:
        result = method(self, *args, **kwargs)
        if result is not self and inspect.isawaitable(result):
            _note_used(self)
            _note_created(result)  # A copy is created without `__init__`.
        return result

    special: dict[str, Callable[..., Any]] = {"__init__": create, "__await__": start}
    return special.get(name, run if is_async else build)


def _note_created(awaitable: object) -> None:
    unused = _unused.get(id(current_step.get()))
    if unused is not None and _is_lazy(type(awaitable)):
        unused[id(awaitable)] = awaitable


def _note_used(awaitable: object) -> None:
    """An asyncio task that is not the body's may await it."""
    for unused in list(_unused.values()):
        unused.pop(id(awaitable), None)
