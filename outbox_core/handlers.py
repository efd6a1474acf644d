"""The bots, projectors and observers of this process, which register as `load_bots` imports their modules."""

from __future__ import annotations

import importlib
import os
import socket
import sys
from datetime import timedelta
from inspect import Parameter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from outbox_core.boards.projectors import Projector
from outbox_core.common.limits import as_duration, duration_text
from outbox_core.common.user_code import catchable, is_async, require_synchronous, signature_of
from outbox_core.engine.limits.quotas import Limit, LimitUse
from outbox_core.engine.model.flow import NO_FLOW, Flow, RetryPolicy
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.observers.observers import Observer
from outbox_core.subscriptions.bots import Bot

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from outbox_core.common.limits import Duration, Limits
    from outbox_core.engine.model.batches import Batch
    from outbox_core.events.model import Event
    from outbox_core.observers.observers import Reconciliation

_Function = TypeVar("_Function", bound="Callable[..., Any]")
_Handler = TypeVar("_Handler", bound=Bot | Projector | Observer)

_POSITIONAL = {Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD, Parameter.VAR_POSITIONAL}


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
        wording = _wording(handler)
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
            if not isinstance(handler, Projector):
                _require_allowed(handler, limits)

    def longest_limit(self: Registry[Observer], limits: Limits) -> timedelta:
        """Return the longest time limit of any observer. Reconciliation uses MAX_TIME_LIMIT."""
        time_limits = (one.limit(limits) if one.reconcile is None else limits.max_time_limit for one in self)
        return max(time_limits, default=timedelta(0))


registry = Registry[Bot]()
projectors = Registry[Projector]()
observers = Registry[Observer]()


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
    limit: Limit | Sequence[Limit] | None = None,
    batch: Batch | None = None,
    ordering_key: Callable[[Event], object] | None = None,
    on_dead_letter: str = "block",
) -> Callable[[_Function], _Function]:
    """Register `function(run, **vars)` as a bot. It may be `async def` unless it is transactional.

    A transactional bot writes only to the outbox's database, through `run.transaction`, and commits exactly once. Other
    bots run at least once, with the same `run.effect_id` each time. `time_limit` defaults to EFFECT_TIME_LIMIT. For
    the other options, see docs/events/bots.md. Raises ConfigurationError if the id is taken, an option is
    invalid or the function is unsuitable, and InvalidInputError for an invalid id.

    With a list as `backoff`, `max_attempts` defaults to one more than its length. If it is higher, the last delay
    repeats. An `ordering_key` function that raises makes the effect a dead letter.
    """
    _require_name(bot_id, "bot")
    try:
        _refuse_charges(limit)
        retries = RetryPolicy.parse(max_attempts, backoff)
        flow = Flow(
            queue=queue,
            priority=priority,
            concurrency=concurrency,
            rate_limit=rate_limit,
            per_tenant=per_tenant,
            limit=limit,
            batch=batch,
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


def _refuse_charges(option: object) -> None:
    """Raise InvalidInputError if a bot's option `limit` needs a key or a cost for each launch, or lasts."""
    for one in option if isinstance(option, list | tuple) else [option]:
        if (isinstance(one, LimitUse) and one.has_charge) or (isinstance(one, Limit) and one.per_key):
            raise InvalidInputError("limit: only a task can have per_key, key= or cost=; subscribe a task instead")
        limit = one.limit if isinstance(one, LimitUse) else one
        if isinstance(limit, Limit) and limit.until:
            raise InvalidInputError("limit: only a task can have a limit with until=; subscribe a task instead")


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
    all_tenants: bool = False,
) -> Callable[[_Function], _Function]:
    """Register a function that receives an `Observation` whenever a record is deleted or restored.

    ```python
    @observer("deletion-log", start="beginning", all_tenants=True)
    def log_deletion(observation):
        print(observation.tenant, observation.event.event_type)
    ```

    `consumer_id` names the consumer, which stores how far the function has got in the stream of these changes.

    `start` is where a new consumer begins: "beginning", or "latest", which requires `reconcile`. `reconcile` is called
    with a `Reconciliation` when the stream cannot supply the full history. With `all_tenants`, workers register the
    consumer for each tenant that has an event.

    A transactional observer writes only through `observation.transaction`, and processes each event exactly once. Other
    observers may receive one event twice, or a whole batch if `idempotent` is set. Raises ConfigurationError if the id
    is taken or looks unstable across restarts, or if the function is unsuitable.
    """
    from outbox_core.observers.consumers import Start, require_consumer_id  # noqa: PLC0415 - senders do not need it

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
            all_tenants=all_tenants,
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
        except catchable() as error:  # Importing the module runs user code.
            summary = f"{type(error).__name__}: {' '.join(str(error).split())[:300]}"
            raise ConfigurationError(f"OUTBOX_BOTS: {module} does not import: {summary}") from error


def _require_name(name: object, decorator: str) -> None:
    if callable(name):
        raise ConfigurationError(f'@{decorator} needs a name: write @{decorator}("my-name")')


def _time_limit(label: str, value: Duration | None) -> timedelta | None:
    if value is None:
        return None
    try:
        limit = value if isinstance(value, timedelta) else as_duration(value, "time_limit")
    except InvalidInputError as error:
        raise ConfigurationError(f"{label}: {error}") from None
    if limit <= timedelta(0):
        raise ConfigurationError(f"{label}: time_limit must be above 0")
    return limit


class _Wording(NamedTuple):
    """A handler's id, and the words that error messages use for its kind."""

    id: str
    noun: str
    argument: str
    conflict: str

    @property
    def label(self) -> str:
        return f"{self.noun} {self.id!r}"


def _wording(handler: Bot | Projector | Observer) -> _Wording:
    match handler:
        case Bot():
            return _Wording(handler.bot_id, "bot", "the run", "two bots are called")
        case Projector():
            return _Wording(handler.kind, "projector", "the move", "two projectors are of kind")
        case Observer():
            conflict = "two observers are registered for consumer"
            return _Wording(handler.consumer_id, "observer", "the observation", conflict)


def _require_callable(handler: Bot | Projector | Observer) -> None:
    function = handler.function
    wording = _wording(handler)
    if not callable(function):
        raise ConfigurationError(f"{wording.label} is not callable")
    name = f"{wording.label}: {_qualified_name(handler)}"
    may_be_async = isinstance(handler, Bot) and not handler.transactional
    if not (may_be_async and is_async(function)):
        require_synchronous(function, name, ConfigurationError)
    if isinstance(handler, Observer) and handler.reconcile is not None:
        require_synchronous(handler.reconcile, f"{wording.label}: reconcile", ConfigurationError)
    if not any(parameter.kind in _POSITIONAL for parameter in signature_of(function).parameters.values()):
        raise ConfigurationError(f"{name} must take {wording.argument} as its first argument")


def _require_allowed(handler: Bot | Observer, limits: Limits) -> None:
    setting = "TRANSACTIONAL_TIME_LIMIT" if handler.transactional else "MAX_TIME_LIMIT"
    maximum = limits.transactional_time_limit if handler.transactional else limits.max_time_limit
    if handler.time_limit is not None and handler.time_limit > maximum:
        raise ConfigurationError(
            f"{_wording(handler).label}: time_limit {duration_text(handler.time_limit)} "
            f"is above {setting} ({duration_text(maximum)})"
        )


def _qualified_name(handler: Bot | Projector | Observer) -> str:
    function = handler.function
    return f"{function.__module__}.{getattr(function, '__qualname__', type(function).__qualname__)}"
