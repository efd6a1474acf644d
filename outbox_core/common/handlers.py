"""What the registries of bots, projectors and observers share. They fill as `load_bots` imports modules."""
# ruff: noqa: SLF001 - the handlers' classes are public, and their wording is not

from __future__ import annotations

import importlib
import sys
from datetime import timedelta
from inspect import Parameter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, Protocol, TypeVar

from outbox_core.common.limits import as_duration, duration_text
from outbox_core.common.user_code import catchable, is_async, require_synchronous, signature_of
from outbox_core.errors import ConfigurationError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from outbox_core.common.limits import Duration, Limits

Function = TypeVar("Function", bound="Callable[..., Any]")

_POSITIONAL = {Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.VAR_POSITIONAL}


class Wording(NamedTuple):
    """A handler's id, and the words that error messages use for its kind."""

    id: str
    noun: str
    argument: str
    conflict: str

    @property
    def label(self) -> str:
        """The kind and the id."""
        return f"{self.noun} {self.id!r}"


class Registered(Protocol):
    """A bot, projector or observer."""

    @property
    def function(self) -> Callable[..., Any]: ...  # noqa: D102 - see the types
    @property
    def _wording(self) -> Wording: ...
    @property
    def transactional(self) -> bool: ...  # noqa: D102
    @property
    def time_limit(self) -> timedelta | None: ...  # noqa: D102


_Handler = TypeVar("_Handler", bound=Registered)


class Registry(Generic[_Handler]):
    """Handlers of one kind, by bot id, binding kind or consumer id."""

    def __init__(self) -> None:
        self._handlers: dict[str, _Handler] = {}

    def __iter__(self) -> Iterator[_Handler]:
        return iter(self._handlers.values())

    def add(self, handler: _Handler) -> None:
        """Register a handler, replacing it if its module was reloaded.

        Raises ConfigurationError if another function has the id.
        """
        wording = handler._wording
        old_name = _qualified_name(self._handlers.get(wording.id, handler))
        new_name = _qualified_name(handler)
        if old_name != new_name:
            raise ConfigurationError(f"{wording.conflict} {wording.id!r}: {old_name} and {new_name}")
        self._handlers[wording.id] = handler

    def get(self, handler_id: str) -> _Handler | None:
        """Return the handler, or None if it is not registered."""
        return self._handlers.get(handler_id)

    def ids(self) -> Sequence[str]:
        """Return the ids in the order of registration."""
        return tuple(self._handlers)

    def check(self, limits: Limits) -> None:
        """Raise ConfigurationError if a handler's time limit exceeds the deployment's maximum."""
        for handler in self:
            setting = "TRANSACTIONAL_TIME_LIMIT" if handler.transactional else "MAX_TIME_LIMIT"
            maximum = limits.transactional_time_limit if handler.transactional else limits.max_time_limit
            if handler.time_limit is not None and handler.time_limit > maximum:
                raise ConfigurationError(
                    f"{handler._wording.label}: time_limit {duration_text(handler.time_limit)} "
                    f"is above {setting} ({duration_text(maximum)})"
                )


def import_from_here() -> None:
    """Make the current directory importable, as Celery does."""
    here = str(Path.cwd())
    if here not in sys.path and "" not in sys.path:
        sys.path.insert(0, here)


def load_bots(modules: Iterable[str]) -> None:
    """Import modules to register their handlers. Raises ConfigurationError naming a module that fails, and why."""
    for module in modules:
        try:
            importlib.import_module(module)
        except ConfigurationError:
            raise
        except ModuleNotFoundError as error:
            if error.name is None or not f"{module}.".startswith(f"{error.name}."):
                raise ConfigurationError(f"OUTBOX_BOTS: {module} needs the missing module {error.name}") from error
            raise ConfigurationError(
                f"OUTBOX_BOTS: there is no module {module} on the import path (run from its folder, or set PYTHONPATH)"
            ) from error
        except catchable() as error:  # Importing the module runs user code.
            summary = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
            raise ConfigurationError(f"OUTBOX_BOTS: {module} does not import: {summary}") from error


def require_name(name: object, decorator: str) -> None:
    """Raise ConfigurationError if a decorator was applied without its name."""
    if callable(name):
        raise ConfigurationError(f'@{decorator} needs a name: write @{decorator}("my-name")')


def time_limit_of(label: str, value: Duration | None) -> timedelta | None:
    """Return the option `time_limit` as a duration. Raises ConfigurationError if it is invalid."""
    if value is None:
        return None
    try:
        limit = value if isinstance(value, timedelta) else as_duration(value, "time_limit")
    except InvalidInputError as error:
        raise ConfigurationError(f"{label}: {error}") from None
    if limit <= timedelta(0):
        raise ConfigurationError(f"{label}: time_limit must be above 0")
    return limit


def require_callable(handler: Registered, *, may_be_async: bool = False) -> None:
    """Raise ConfigurationError unless the handler's function can be called with its argument."""
    function = handler.function
    wording = handler._wording
    if not callable(function):
        raise ConfigurationError(f"{wording.label} is not callable")
    name = f"{wording.label}: {_qualified_name(handler)}"
    if not (may_be_async and is_async(function)):
        require_synchronous(function, name, ConfigurationError)
    if not any(parameter.kind in _POSITIONAL for parameter in signature_of(function).parameters.values()):
        raise ConfigurationError(f"{name} must take {wording.argument} as its first argument")


def _qualified_name(handler: Registered) -> str:
    function = handler.function
    return f"{function.__module__}.{getattr(function, '__qualname__', type(function).__qualname__)}"
