"""`durable_task`, the decorator whose tasks have their function's types."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Concatenate, Literal, ParamSpec, Protocol, TypeVar, overload

from celery import shared_task
from celery.utils.imports import symbol_by_name

from outbox_core.errors import ConfigurationError
from outbox_core.tasks.task import DurableTask

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from functools import cached_property

    from pydantic import BaseModel

    from outbox_core.engine.model.batches import Batch
    from outbox_core.tasks.protocols import AsyncTaskSteps, TypedTask

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Model = TypeVar("_Model", bound="BaseModel")


class AsyncDurableTask(DurableTask):
    """The annotation for `self` in an `async def` task, whose steps are awaited."""

    if TYPE_CHECKING:

        @cached_property
        def step(self) -> AsyncTaskSteps:  # type: ignore[override]
            """The steps of the running task."""
            raise NotImplementedError


class _Plain(Protocol):
    """The decorator without `bind` or `pydantic`.

    `TypedTask` takes the parameters, the type of the stored result, and the type that a direct call returns.
    """

    @overload
    def __call__(
        self, function: Callable[_P, Coroutine[Any, Any, _T]], /
    ) -> TypedTask[_P, _T, Coroutine[Any, Any, _T]]: ...

    @overload
    def __call__(self, function: Callable[_P, _T], /) -> TypedTask[_P, _T, _T]: ...


class _Bound(Protocol):
    """The decorator with `bind=True`. Callers do not pass the function's first parameter."""

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]], /
    ) -> TypedTask[_P, _T, Coroutine[Any, Any, _T]]: ...

    @overload
    def __call__(self, function: Callable[Concatenate[Any, _P], _T], /) -> TypedTask[_P, _T, _T]: ...


# With pydantic=True, Celery stores a returned model as a dictionary.


class _Pydantic(Protocol):
    @overload
    def __call__(
        self, function: Callable[_P, Coroutine[Any, Any, _Model]], /
    ) -> TypedTask[_P, dict[str, Any], Coroutine[Any, Any, _Model]]: ...

    @overload
    def __call__(self, function: Callable[_P, _Model], /) -> TypedTask[_P, dict[str, Any], _Model]: ...

    @overload
    def __call__(
        self, function: Callable[_P, Coroutine[Any, Any, _T]], /
    ) -> TypedTask[_P, _T, Coroutine[Any, Any, _T]]: ...

    @overload
    def __call__(self, function: Callable[_P, _T], /) -> TypedTask[_P, _T, _T]: ...


class _BoundPydantic(Protocol):
    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _Model]], /
    ) -> TypedTask[_P, dict[str, Any], Coroutine[Any, Any, _Model]]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, _P], _Model], /
    ) -> TypedTask[_P, dict[str, Any], _Model]: ...

    @overload
    def __call__(
        self, function: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]], /
    ) -> TypedTask[_P, _T, Coroutine[Any, Any, _T]]: ...

    @overload
    def __call__(self, function: Callable[Concatenate[Any, _P], _T], /) -> TypedTask[_P, _T, _T]: ...


@overload
def durable_task(function: Callable[_P, Coroutine[Any, Any, _T]], /) -> TypedTask[_P, _T, Coroutine[Any, Any, _T]]: ...


@overload
def durable_task(function: Callable[_P, _T], /) -> TypedTask[_P, _T, _T]: ...


@overload
def durable_task(*, batch: Batch, **options: Any) -> Callable[[Callable[..., object]], TypedTask[..., Any, Any]]: ...


@overload
def durable_task(*, bind: Literal[True], pydantic: Literal[True], **options: Any) -> _BoundPydantic: ...


@overload
def durable_task(*, bind: Literal[True], pydantic: Literal[False] = False, **options: Any) -> _Bound: ...


@overload
def durable_task(*, bind: Literal[False] = False, pydantic: Literal[True], **options: Any) -> _Pydantic: ...


@overload
def durable_task(*, bind: Literal[False] = False, pydantic: Literal[False] = False, **options: Any) -> _Plain: ...


def durable_task(*function: Any, **options: Any) -> Any:
    """Like `shared_task(base=DurableTask)`. Type checkers check the arguments of its calls, and know its result.

    ```python
    @durable_task
    def add(x: int, y: int) -> int:
        return x + y

    result = add.delay(2, 3)
    ```
    """
    base = symbol_by_name(options.pop("base", None) or DurableTask)
    if not (isinstance(base, type) and issubclass(base, DurableTask)):
        raise ConfigurationError(f"durable_task: base must be a subclass of DurableTask, not {base!r:.80}")
    if function and not callable(function[0]):
        raise ConfigurationError("durable_task: pass its options by name, as in @durable_task(name=...)")
    return shared_task(*function, base=base, **options)
