"""The `Call` that `step.start` returns."""

# ruff: noqa: FBT001, FBT002 - the options are those of Celery's `AsyncResult`

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, Literal, Never, NoReturn, TypeVar, overload

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from outbox_core.engine.workflows.steps import StoredStep

_T = TypeVar("_T")
_T_co = TypeVar("_T_co", covariant=True)


class Call(Generic[_T_co]):
    """What `self.step.start` returns. An async task awaits its methods."""

    name: str
    """The name of its step."""

    def __init__(self, step: StoredStep, get: Callable[..., Any], revoke: Callable[..., Any]) -> None:
        self.name = step.name
        self._id = step.started_id
        self._is_id_used = False
        self._key = step.key
        self._get = get
        self._revoke = revoke

    @property
    def id(self) -> str:
        """The id of its task, group, or chain's last task."""
        self._is_id_used = True
        return self._id

    # In an async task, the type's argument is a coroutine. `Call[Any]` would match that too, so `Never` catches it.
    @overload
    def get(self, propagate: Literal[True] = True) -> _T_co: ...  # type: ignore[overload-overlap]
    @overload
    def get(self: Call[Never], propagate: bool) -> Any: ...
    @overload
    def get(self: Call[Coroutine[None, None, _T]], propagate: bool) -> Coroutine[None, None, _T | Exception]: ...
    @overload
    def get(self, propagate: bool) -> _T_co | Exception: ...
    def get(self, propagate: bool = True) -> Any:
        """Wait for the call, and return or raise what `step.call` would."""
        return self._get(self._key, propagate=propagate)

    @overload
    def revoke(self: Call[Never], terminate: bool = False) -> Any: ...
    @overload
    def revoke(self: Call[Coroutine[None, None, object]], terminate: bool = False) -> Coroutine[None, None, None]: ...  # type: ignore[overload-overlap]
    @overload
    def revoke(self, terminate: bool = False) -> None: ...
    def revoke(self, terminate: bool = False) -> Any:
        """Cancel the call, unless it has succeeded. This step does not wait."""
        return self._revoke(self._key, terminate=terminate)

    def __repr__(self) -> str:
        return f"<Call {self.name!r}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Call exists only in its workflow; use `call.id`")

    __json__ = __reduce__
