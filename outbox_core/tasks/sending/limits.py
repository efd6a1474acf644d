"""Read a task's option `limit`, and compute the key and the cost of a call under each of its limits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.ids import is_built_in
from outbox_core.common.user_code import catchable, has_refused
from outbox_core.engine.limits.charges import Charge, Key, as_cost
from outbox_core.engine.limits.quotas import Limit, LimitUse
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.model.flow import Flow

_T = TypeVar("_T")


def limit_option(task: Any) -> Any:
    """Return a task's option `limit`, or None. An attribute of that name without a Limit is the application's own."""
    value = getattr(task, "limit", None)
    return value if limits_in(value) and not is_built_in(str(task.name)) else None


def limits_in(value: Any) -> list[Limit]:
    """Return each Limit that a value is or holds, with or without `using`."""
    return [*objects_in(value, Limit), *(use.limit for use in objects_in(value, LimitUse))]


def objects_in(value: Any, kind: type) -> list[Any]:
    """Return the instances of a class that a value is or holds. Unlike `isinstance`, this evaluates no lazy object."""
    if type(value) is dict:
        value = list(value.values())
    values = value if type(value) in {list, tuple, set, frozenset} else [value]
    return [one for one in values if issubclass(type(one), kind)]


def charges_of(flow: Flow, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Charges:
    """Call the key and cost functions of a task's limits. Raises InvalidInputError."""
    return tuple(charge_of(use, args, kwargs) for use in flow.uses if use.has_charge)


def charge_of(use: LimitUse, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Charge:
    """Call the key and cost functions of one limit. Raises InvalidInputError, whose text has no argument."""

    def computed(name: str, given: object, convert: Callable[[object], _T]) -> _T | None:
        if given is None:
            return None
        function = f"the {name} function of the limit {use.limit.name!r}"
        try:
            value = given(*args, **kwargs) if callable(given) else given
        except catchable() as error:  # The functions are user code.
            if isinstance(error, TypeError) and callable(given) and has_refused(given, args, kwargs, error):
                raise InvalidInputError(f"{function} must take the same arguments as the task: {error}") from error
            raise InvalidInputError(f"{function} raised {type(error).__name__}") from error
        try:
            return convert(value)
        except InvalidInputError as error:
            raise InvalidInputError(f"{function} returned an invalid value: {error}") from None

    return Charge(use.limit.quota.key, computed("key", use.key, Key.of), computed("cost", use.cost, as_cost))
