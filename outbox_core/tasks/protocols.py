"""The types of tasks, results, signatures, steps and their options, as type checkers see them.

Celery has none of its own. A `TypedDict` would refuse the options that an application invents, so those of a call are a
function's parameters.
"""

# ruff: noqa: D102 - the classes that they describe document their methods
# ruff: noqa: ASYNC109 - these timeouts are those of the methods that they describe

from __future__ import annotations

from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Literal,
    ParamSpec,
    Protocol,
    TypeAlias,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.ids import Id
    from outbox_core.common.limits import Duration
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.signals.model import Signal
    from outbox_core.tasks.started import Call

_P = ParamSpec("_P")
_T = TypeVar("_T")
_Value_co = TypeVar("_Value_co", covariant=True)
_Called_co = TypeVar("_Called_co", covariant=True)

_Self = TypeVar("_Self")


class Queue(Protocol):
    """A `kombu.Queue`. Older versions of kombu have no types, so that class would match any value."""

    @property
    def routing_key(self) -> object: ...


class StepKeywords(TypedDict, total=False):
    """The options of `self.step.using`, which accepts no others."""

    max_retries: int | None
    default_retry_delay: float
    autoretry_for: Sequence[type[Exception]]
    dont_autoretry_for: Sequence[type[Exception]]
    retry_backoff: float
    retry_backoff_max: float
    retry_jitter: bool
    soft_time_limit: float | None
    result_type: object


class CallParameters(Protocol):
    """The parameters of `apply_async`."""

    def __call__(  # noqa: PLR0913 - keywords
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *,
        tenant: Id | None = ...,
        session: object = ...,
        durable: bool | None = ...,
        deadline: Duration | None = ...,
        undo: AnySignature = ...,
        tags: Mapping[str, object] | None = ...,
        ordering_key: Id | None = ...,
        unique_key: Id | tuple[object, ...] | Callable[..., object] | None = ...,
        unique_until: Literal["started", "finished"] = ...,
        debounce: Duration | None = ...,
        debounce_max: Duration | None = ...,
        task_id: Id | None = ...,
        countdown: float | None = ...,
        eta: datetime | str | None = ...,
        expires: float | datetime | str | None = ...,
        queue: str | Queue | None = ...,
        routing_key: str | None = ...,
        priority: int | None = ...,
        time_limit: float | None = ...,
        soft_time_limit: float | None = ...,
        link: AnySignature | Sequence[AnySignature] = ...,
        link_error: AnySignature | Sequence[AnySignature] = ...,
        headers: Mapping[str, object] | None = ...,
        serializer: str | None = ...,
        compression: str | None = ...,
        shadow: str | None = ...,
        argsrepr: str | None = ...,
        kwargsrepr: str | None = ...,
        ignore_result: bool | None = ...,
        add_to_parent: bool = ...,
        retry: bool | None = ...,
        retry_policy: Mapping[str, object] | None = ...,
        **options: Any,
    ) -> None:
        """Celery passes any other option on to the request's `properties`."""


def _with_parameters_of(
    _model: Callable[_P, None],
) -> Callable[[Callable[Concatenate[_Self, ...], _T]], Callable[Concatenate[_Self, _P], _T]]:
    return lambda method: method


with_call_options = _with_parameters_of(cast("CallParameters", None))
"""Gives a method the parameters of `CallParameters`, and changes nothing at run time."""


class TaskResult(Protocol[_Value_co]):
    """An `AsyncResult` with the type of its value. Its other attributes are not checked."""

    @property
    def id(self) -> str: ...

    @property
    def state(self) -> str: ...

    @property
    def duplicate(self) -> bool | None:
        """Whether an earlier call took its place. None if that is not known, as before a batch is written."""

    def get(self, timeout: float | None = None, **options: Any) -> _Value_co: ...

    async def aget(self, timeout: float | None = None, **options: Any) -> _Value_co:
        """Like `get`, without blocking the event loop."""

    async def astate(self) -> str:
        """Like `state`, without blocking the event loop."""

    async def arevoke(self, **options: Any) -> None:
        """Like `revoke`, without blocking the event loop."""

    def __getattr__(self, name: str) -> Any: ...


class TaskSignature(Protocol[_Value_co]):
    """A `Signature` with the type of its task's value."""

    def delay(self, *args: Any, **kwargs: Any) -> TaskResult[_Value_co]: ...

    @with_call_options
    def apply_async(self, *args: Any, **options: Any) -> TaskResult[_Value_co]: ...

    async def adelay(self, *args: Any, **kwargs: Any) -> TaskResult[_Value_co]: ...

    @with_call_options
    async def aapply_async(self, *args: Any, **options: Any) -> TaskResult[_Value_co]: ...

    @with_call_options
    def set(self, **options: Any) -> TaskSignature[_Value_co]: ...

    @overload
    def __or__(self, other: TaskSignature[_T], /) -> TaskSignature[_T]: ...

    @overload
    def __or__(self, other: object, /) -> TaskSignature[Any]: ...

    def __ror__(self, other: object, /) -> TaskSignature[_Value_co]: ...

    def __getattr__(self, name: str) -> Any: ...


AnySignature: TypeAlias = "TaskSignature[Any] | Mapping[str, Any] | None"
"""A signature or a canvas. Celery's are dictionaries, and pyright infers that `celery.signature` may return None."""


class TypedTask(Protocol[_P, _Value_co, _Called_co]):
    """What `durable_task` returns: a task with its parameters, its result's value, and what a direct call returns."""

    @property
    def name(self) -> str: ...

    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _Called_co: ...

    def delay(self, *args: _P.args, **kwargs: _P.kwargs) -> TaskResult[_Value_co]: ...

    def delay_on_commit(self, *args: _P.args, **kwargs: _P.kwargs) -> None: ...

    async def adelay(self, *args: _P.args, **kwargs: _P.kwargs) -> TaskResult[_Value_co]: ...

    def si(self, *args: _P.args, **kwargs: _P.kwargs) -> TaskSignature[_Value_co]: ...

    def s(self, *args: Any, **kwargs: Any) -> TaskSignature[_Value_co]: ...

    @with_call_options
    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> TaskResult[_Value_co]: ...

    @with_call_options
    async def aapply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> TaskResult[_Value_co]: ...

    @with_call_options
    def apply_async_on_commit(self, *args: Any, **options: Any) -> None: ...

    def __getattr__(self, name: str) -> Any: ...


class FunctionSteps(Protocol):
    """What `self.step.using` returns in a synchronous task."""

    @overload
    def run(
        self, name: str, function: Callable[_P, Coroutine[Any, Any, _T]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> _T: ...

    @overload
    def run(self, name: str, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T: ...

    def transaction(self, name: str, /, body: Callable[[OutboxTransaction], _T]) -> _T: ...


class TaskSteps(FunctionSteps, Protocol):
    """`self.step` of a synchronous task."""

    @property
    def idempotency_key(self) -> str: ...

    @property
    def version(self) -> int: ...

    def now(self) -> datetime: ...

    def patched(self, name: str) -> bool: ...

    def add_undo(self, name: str, /, signature: AnySignature, *, on_failure: bool = True) -> None: ...

    def drop_undo(self, name: str, /) -> None: ...

    def using(self, **options: Unpack[StepKeywords]) -> FunctionSteps: ...

    def set_progress(self, value: object) -> None: ...

    def sleep(self, name: str, /, duration: Duration | datetime) -> None: ...

    def wait_for(self, name: str, /, timeout: Duration | datetime | None = None) -> Any: ...

    @overload
    def receive(self, name: str, signal_names: str | Iterable[str], /) -> Signal: ...

    @overload
    def receive(
        self,
        name: str,
        signal_names: str | Iterable[str],
        /,
        timeout: Duration | datetime | None,
        *,
        close: bool = False,
    ) -> Signal | None: ...

    @overload
    def receive(self, name: str, signal_names: Call[_T] | Iterable[Call[_T]], /) -> Call[_T]: ...

    @overload
    def receive(
        self,
        name: str,
        signal_names: Call[_T] | Iterable[Call[_T]],
        /,
        timeout: Duration | datetime | None,
        *,
        close: bool = False,
    ) -> Call[_T] | None: ...

    # mypy cannot infer a type variable from a list of names and calls.
    @overload
    def receive(self, name: str, signal_names: Iterable[str | Call[Any]], /) -> Signal | Call[Any]: ...

    @overload
    def receive(
        self,
        name: str,
        signal_names: Iterable[str | Call[Any]],
        /,
        timeout: Duration | datetime | None,
        *,
        close: bool = False,
    ) -> Signal | Call[Any] | None: ...

    def reply(self, signal: Signal | Id, /, value: object = None, *, error: str | None = None) -> None: ...

    @overload
    def call(self, name: str, /, signature: AnySignature, *, wait: Literal[False]) -> str: ...

    @overload
    def call(
        self, name: str, /, signature: TaskSignature[_T], *, propagate: Literal[True] = True, wait: Literal[True] = True
    ) -> _T: ...

    @overload
    def call(self, name: str, /, signature: AnySignature, *, propagate: bool = True, wait: bool = True) -> Any: ...

    @overload
    def start(self, name: str, /, signature: TaskSignature[_T]) -> Call[_T]: ...

    @overload
    def start(self, name: str, /, signature: AnySignature) -> Call[Any]: ...


class AsyncFunctionSteps(Protocol):
    """What `self.step.using` returns in an `async def` task."""

    @overload
    async def run(
        self, name: str, function: Callable[_P, Awaitable[_T]], /, *args: _P.args, **kwargs: _P.kwargs
    ) -> _T: ...

    @overload
    async def run(self, name: str, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T: ...

    @overload
    async def transaction(self, name: str, /, body: Callable[[OutboxTransaction], _T]) -> _T: ...

    @overload
    async def transaction(self, name: str, /, body: Callable[[Any], Awaitable[_T]], *, client: object) -> _T: ...

    async def transaction(self, name: str, /, body: Callable[[Any], Any], *, client: object = None) -> Any: ...


class AsyncTaskSteps(AsyncFunctionSteps, Protocol):
    """`self.step` of an `async def` task."""

    @property
    def idempotency_key(self) -> str: ...

    @property
    def version(self) -> int: ...

    def now(self) -> datetime: ...

    def patched(self, name: str) -> bool: ...

    def add_undo(self, name: str, /, signature: AnySignature, *, on_failure: bool = True) -> Awaitable[None]: ...

    def drop_undo(self, name: str, /) -> Awaitable[None]: ...

    def using(self, **options: Unpack[StepKeywords]) -> AsyncFunctionSteps: ...

    def set_progress(self, value: object) -> None: ...

    async def sleep(self, name: str, /, duration: Duration | datetime) -> None: ...

    async def wait_for(self, name: str, /, timeout: Duration | datetime | None = None) -> Any: ...

    @overload
    async def receive(self, name: str, signal_names: str | Iterable[str], /) -> Signal: ...

    @overload
    async def receive(
        self,
        name: str,
        signal_names: str | Iterable[str],
        /,
        timeout: Duration | datetime | None,
        *,
        close: bool = False,
    ) -> Signal | None: ...

    @overload
    async def receive(self, name: str, signal_names: Call[_T] | Iterable[Call[_T]], /) -> Call[_T]: ...  # type: ignore[overload-overlap]

    @overload
    async def receive(  # type: ignore[overload-overlap]
        self,
        name: str,
        signal_names: Call[_T] | Iterable[Call[_T]],
        /,
        timeout: Duration | datetime | None,
        *,
        close: bool = False,
    ) -> Call[_T] | None: ...

    @overload
    async def receive(
        self, name: str, signal_names: Iterable[str | Call[Any]], /
    ) -> Signal | Call[Coroutine[None, None, Any]]: ...

    @overload
    async def receive(
        self,
        name: str,
        signal_names: Iterable[str | Call[Any]],
        /,
        timeout: Duration | datetime | None,
        *,
        close: bool = False,
    ) -> Signal | Call[Coroutine[None, None, Any]] | None: ...

    async def reply(self, signal: Signal | Id, /, value: object = None, *, error: str | None = None) -> None: ...

    @overload
    async def call(self, name: str, /, signature: AnySignature, *, wait: Literal[False]) -> str: ...

    @overload
    async def call(
        self, name: str, /, signature: TaskSignature[_T], *, propagate: Literal[True] = True, wait: Literal[True] = True
    ) -> _T: ...

    @overload
    async def call(
        self, name: str, /, signature: AnySignature, *, propagate: bool = True, wait: bool = True
    ) -> Any: ...

    @overload
    async def start(self, name: str, /, signature: TaskSignature[_T]) -> Call[Coroutine[None, None, _T]]: ...

    @overload
    async def start(self, name: str, /, signature: AnySignature) -> Call[Coroutine[None, None, Any]]: ...
