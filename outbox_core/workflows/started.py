"""The `Call` that `step.start` returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, Literal, NoReturn, TypeVar, overload

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from outbox_core.engine.workflows.steps import StoredStep

_T = TypeVar("_T")
_T_co = TypeVar("_T_co", covariant=True)


class Call(Generic[_T_co]):
    """What `self.step.start` returns. An async task awaits its methods."""

    name: str
    """The name of its step."""
    id: str
    """The id of its task, group, or chain's last task."""

    def __init__(self, step: StoredStep, get: Callable[..., Any], revoke: Callable[..., Any]) -> None:
        self.name = step.name
        self.id = step.started_id
        self._key = step.key
        self._get = get
        self._revoke = revoke

    @overload
    def get(self, propagate: Literal[True] = True) -> _T_co: ...  # type: ignore[overload-overlap]  # noqa: FBT002
    @overload
    def get(self: Call[Awaitable[_T]], propagate: bool) -> Awaitable[_T | Exception]: ...  # noqa: FBT001 - as above
    @overload
    def get(self, propagate: bool) -> _T_co | Exception: ...  # noqa: FBT001 - as above
    def get(self, propagate: bool = True) -> Any:  # noqa: FBT001, FBT002 - as above
        """Wait for the call, and return or raise what `step.call` would."""
        return self._get(self._key, propagate=propagate)

    @overload
    def revoke(self: Call[Awaitable[Any]], terminate: bool = False) -> Awaitable[None]: ...  # type: ignore[overload-overlap]  # noqa: FBT001, FBT002
    @overload
    def revoke(self, terminate: bool = False) -> None: ...  # noqa: FBT001, FBT002 - as in Celery
    def revoke(self, terminate: bool = False) -> Any:  # noqa: FBT001, FBT002 - as above
        """Cancel the call, unless it has succeeded. This step does not wait."""
        return self._revoke(self._key, terminate=terminate)

    def __repr__(self) -> str:
        return f"<Call {self.name!r}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Call exists only in its workflow; use `call.id`")

    __json__ = __reduce__
