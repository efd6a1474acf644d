"""The bots, projectors and observers of this process, which register as `load_bots` imports their modules."""

from __future__ import annotations

import importlib
import inspect
import os
import socket
import sys
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.boards.projectors import Projector
from outbox_core.common.durations import as_duration
from outbox_core.common.limits import duration_text
from outbox_core.common.user_code import is_async, require_synchronous
from outbox_core.effects.flow import NO_FLOW, Flow, RetryPolicy
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.events.bots import Bot
from outbox_core.lifecycle.consumers import Start, require_consumer_id
from outbox_core.lifecycle.observers import Observer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.common.durations import Duration
    from outbox_core.common.limits import Limits
    from outbox_core.events.model import Event
    from outbox_core.lifecycle.observers import Reconciliation

_Function = TypeVar("_Function", bound="Callable[..., Any]")


class BotRegistry:
    """Bots by id. `registry` is the process-wide instance."""

    def __init__(self) -> None:
        self._bots: dict[str, Bot] = {}

    def __iter__(self) -> Iterator[Bot]:
        return iter(self._bots.values())

    def add(self, added: Bot) -> None:
        """Register a bot, replacing it if its module was reloaded.

        Raises ConfigurationError if another function has the id.
        """
        registered = self._bots.get(added.bot_id)
        if registered is not None and _qualified_name(registered) != _qualified_name(added):
            raise ConfigurationError(
                f"two bots are called {added.bot_id!r}: {_qualified_name(registered)} and {_qualified_name(added)}"
            )
        self._bots[added.bot_id] = added

    def get(self, bot_id: str) -> Bot | None:
        """Return the bot, or None if it is not registered."""
        return self._bots.get(bot_id)

    def check(self, limits: Limits) -> None:
        """Raise ConfigurationError if a bot's time limit exceeds the deployment's maximum."""
        for handler in self:
            _require_allowed(f"bot {handler.bot_id!r}", handler, limits)

    def longest_limit(self, limits: Limits) -> timedelta:
        """Return the longest time limit of any bot or projector. Projectors use EFFECT_TIME_LIMIT."""
        return max(limits.effect_time_limit, *(handler.limit(limits) for handler in self), timedelta(0))


class ProjectorRegistry:
    """Projectors by binding kind. `projectors` is the process-wide instance."""

    def __init__(self) -> None:
        self._projectors: dict[str, Projector] = {}

    def __iter__(self) -> Iterator[Projector]:
        return iter(self._projectors.values())

    def add(self, added: Projector) -> None:
        """Register a projector, replacing it if its module was reloaded.

        Raises ConfigurationError if another function has the kind.
        """
        registered = self._projectors.get(added.kind)
        if registered is not None and _qualified_name(registered) != _qualified_name(added):
            raise ConfigurationError(
                f"two projectors are of kind {added.kind!r}: {_qualified_name(registered)} and {_qualified_name(added)}"
            )
        self._projectors[added.kind] = added

    def get(self, kind: str) -> Projector | None:
        """Return the projector, or None if it is not registered."""
        return self._projectors.get(kind)


class ObserverRegistry:
    """Observers by consumer id. `observers` is the process-wide instance."""

    def __init__(self) -> None:
        self._observers: dict[str, Observer] = {}

    def __iter__(self) -> Iterator[Observer]:
        return iter(self._observers.values())

    def add(self, added: Observer) -> None:
        """Register an observer, replacing it if its module was reloaded.

        Raises ConfigurationError if another function has the id.
        """
        registered = self._observers.get(added.consumer_id)
        if registered is not None and _qualified_name(registered) != _qualified_name(added):
            raise ConfigurationError(
                f"two observers are registered for consumer {added.consumer_id!r}: "
                f"{_qualified_name(registered)} and {_qualified_name(added)}"
            )
        self._observers[added.consumer_id] = added

    def get(self, consumer_id: str) -> Observer | None:
        """Return the observer, or None if it is not registered."""
        return self._observers.get(consumer_id)

    def ids(self) -> Sequence[str]:
        """Return the ids of all consumers that this process has an observer for."""
        return tuple(self._observers)

    def check(self, limits: Limits) -> None:
        """Raise ConfigurationError if an observer's time limit exceeds the deployment's maximum."""
        for handler in self._observers.values():
            _require_allowed(f"observer {handler.consumer_id!r}", handler, limits)

    def longest_limit(self, limits: Limits) -> timedelta:
        """Return the longest time limit of any observer. Reconciliation uses MAX_TIME_LIMIT."""
        registered = self._observers.values()
        time_limits = (
            handler.limit(limits) if handler.reconcile is None else limits.max_time_limit for handler in registered
        )
        return max(time_limits, default=timedelta(0))


registry = BotRegistry()
projectors = ProjectorRegistry()
observers = ObserverRegistry()


def bot(  # noqa: PLR0913 - one keyword per option
    bot_id: str,
    *,
    transactional: bool = False,
    time_limit: Duration | None = None,
    max_attempts: int | None = None,
    backoff: Duration | Sequence[Duration] | None = None,
    queue: str = "",
    priority: int = 0,
    concurrency: int | None = None,
    rate_limit: str | float | None = None,
    per_tenant: bool = False,
    ordering_key: Callable[[Event], object] | None = None,
    on_dead_letter: str = "block",
) -> Callable[[_Function], _Function]:
    """Register `function(run, **vars)` as a bot. It may be `async def` unless it is transactional.

    A transactional bot writes only to the outbox's database, through `run.transaction`, and commits exactly once. Other
    bots run at least once, with the same `run.effect_id` each time. `time_limit` defaults to EFFECT_TIME_LIMIT. For
    the other options, see docs/how-to/flow-control.md. Raises ConfigurationError if the id is taken, an option is
    invalid or the function is unsuitable, and InvalidInputError for an invalid id.
    """
    _require_name(bot_id, "bot")
    try:
        retries = RetryPolicy.parse(max_attempts, backoff)
        flow = Flow(
            queue=queue,
            priority=priority,
            concurrency=concurrency,
            rate_limit=rate_limit,
            per_tenant=per_tenant,
            ordering_key=ordering_key,
            on_dead_letter=on_dead_letter,
        )
    except InvalidInputError as error:
        raise ConfigurationError(f"bot {bot_id!r}: {error}") from None

    def register(function: _Function) -> _Function:
        handler = Bot(
            bot_id=bot_id,
            function=function,
            transactional=transactional,
            time_limit=_time_limit(f"bot {bot_id!r}", time_limit),
            retries=retries,
            flow=NO_FLOW if flow == NO_FLOW else flow,
        )
        _require_callable(handler)
        registry.add(handler)
        return function

    return register


def projector(kind: str) -> Callable[[_Function], _Function]:
    """Register `function(projection)` as the projector for a binding kind. It receives a `Projection`.

    It runs at least once per card move on a board bound to that kind, with the same `projection.effect_id` each time.
    Exceptions are handled as for bots. Raises ConfigurationError if the kind is taken or the function is unsuitable,
    and InvalidInputError for an invalid kind.
    """
    _require_name(kind, "projector")

    def register(function: _Function) -> _Function:
        handler = Projector(kind=kind, function=function)
        _require_callable(handler)
        projectors.add(handler)
        return function

    return register


def observer(
    consumer_id: str,
    *,
    start: str,
    reconcile: Callable[[Reconciliation], Any] | None = None,
    transactional: bool = False,
    idempotent: bool = False,
    time_limit: Duration | None = None,
) -> Callable[[_Function], _Function]:
    """Register `function(observation)` as a consumer's observer. It receives an `Observation`.

    `start` is where a new consumer begins: "beginning", or "latest", which requires `reconcile`. `reconcile` is called
    with a `Reconciliation` when the stream cannot supply the full history.

    A transactional observer writes only through `observation.transaction`, and processes each event exactly once. Other
    observers may receive one event twice, or a whole batch if `idempotent` is set. Raises ConfigurationError if the id
    is taken or looks unstable across restarts, or if the function is unsuitable.
    """

    def register(function: _Function) -> _Function:
        if start not in set(Start):
            raise ConfigurationError(f"observer {consumer_id!r}: start must be one of {', '.join(Start)}")
        handler = Observer(
            consumer_id=require_consumer_id(consumer_id, host=socket.gethostname(), process_id=os.getpid()),
            function=function,
            start=Start(start),
            reconcile=reconcile,
            transactional=transactional,
            idempotent=idempotent,
            time_limit=_time_limit(f"observer {consumer_id!r}", time_limit),
        )
        if handler.start is Start.LATEST and reconcile is None:
            raise ConfigurationError(
                f'observer {consumer_id!r}: start="latest" needs reconcile= to load the initial state'
            )
        _require_callable(handler)
        observers.add(handler)
        return function

    return register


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
        except Exception as error:
            raise ConfigurationError(f"OUTBOX_BOTS: {module} does not import: {_error_summary(error)}") from error


def require_arguments(handler: Bot, fixed: Mapping[str, Any], args_var: str = "") -> None:
    """Raise InvalidInputError if the bot does not accept a subscription's `vars` and `args_var`."""
    signature = inspect.signature(handler.function)
    try:
        signature.bind(None, **fixed, **({args_var: None} if args_var else {}))
    except TypeError as error:
        # Omit annotations, whose formatting depends on how the bot's module was compiled.
        plain = (parameter.replace(annotation=parameter.empty) for parameter in signature.parameters.values())
        accepted = ", ".join(map(str, plain))
        raise InvalidInputError(
            f"bot {handler.bot_id!r} takes ({accepted}): with these vars and args_var, {error}"
        ) from None


def _require_name(name: object, decorator: str) -> None:
    if callable(name):
        raise ConfigurationError(f'@{decorator} needs a name: write @{decorator}("my-name")')


def _time_limit(label: str, value: Duration | None) -> timedelta | None:
    try:
        limit = value if value is None or isinstance(value, timedelta) else as_duration(value, "time_limit")
    except InvalidInputError as error:
        raise ConfigurationError(f"{label}: {error}") from None
    if limit is not None and limit <= timedelta(0):
        raise ConfigurationError(f"{label}: time_limit must be above 0")
    return limit


def _require_callable(handler: Bot | Projector | Observer) -> None:
    function = handler.function
    if isinstance(handler, Bot):
        name, argument = f"bot {handler.bot_id!r}", "the run"
    elif isinstance(handler, Projector):
        name, argument = f"projector {handler.kind!r}", "the move"
    else:
        name, argument = f"observer {handler.consumer_id!r}", "the observation"
    if not callable(function):
        raise ConfigurationError(f"{name} is not callable")
    if not (isinstance(handler, Bot) and not handler.transactional and is_async(function)):
        require_synchronous(function, f"{name}: {_qualified_name(handler)}", ConfigurationError)
    if isinstance(handler, Observer) and handler.reconcile is not None:
        require_synchronous(handler.reconcile, f"{name}: reconcile", ConfigurationError)
    parameters = inspect.signature(function).parameters.values()
    if not any(
        parameter.kind in {parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD, parameter.VAR_POSITIONAL}
        for parameter in parameters
    ):
        raise ConfigurationError(f"{name}: {_qualified_name(handler)} must take {argument} as its first argument")


def _require_allowed(label: str, handler: Bot | Observer, limits: Limits) -> None:
    name, maximum = (
        ("TRANSACTIONAL_TIME_LIMIT", limits.transactional_time_limit)
        if handler.transactional
        else ("MAX_TIME_LIMIT", limits.max_time_limit)
    )
    if handler.time_limit is not None and handler.time_limit > maximum:
        limit_text, maximum_text = duration_text(handler.time_limit), duration_text(maximum)
        raise ConfigurationError(f"{label}: time_limit {limit_text} is above {name} ({maximum_text})")


def _qualified_name(handler: Bot | Projector | Observer) -> str:
    function = handler.function
    return f"{function.__module__}.{getattr(function, '__qualname__', type(function).__qualname__)}"


def _error_summary(error: Exception) -> str:
    return f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
