"""The task option `on`, which subscribes a durable task for all tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import ALL_TENANTS, task_bot_id
from outbox_core.common.user_code import signature_of
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.events.subscription_checks import require_storable, unmatchable_terms
from outbox_core.events.subscriptions import TASK_ORIGIN, Match, Subscription

if TYPE_CHECKING:
    from outbox_core.common.checks import Checks

_EXAMPLE = 'Match(types=["order.placed"])'


def declaration_of(task: Any, checks: Checks, *, is_durable: bool) -> Subscription | None:
    """Return what a task's `on` declares. Another type is the application's own. Raises ConfigurationError."""
    on = task.on
    if on is Match or (isinstance(on, list | tuple | set) and any(isinstance(one, Match) for one in on)):
        raise ConfigurationError(f"task {task.name}: on takes one Match, such as {_EXAMPLE}, which can list many types")
    if not isinstance(on, Match):
        if isinstance(on, str | list | tuple | set | dict):
            _fail_check(task, checks, "on is not a Match")
        return None
    if not is_durable:
        raise ConfigurationError(
            f"task {task.name}: on needs a durable task; give it base=DurableTask, or list it in install()"
        )
    _require_event_parameter(task)
    name = task_bot_id(task.name)
    match = Match(**{term: tuple(sorted(getattr(on, term))) for term in Match.__slots__})
    subscription = Subscription(tenant_id=ALL_TENANTS, sub_id=name, bot_id=name, match=match, origin=TASK_ORIGIN)
    try:
        require_storable(subscription)
    except InvalidInputError as error:
        raise ConfigurationError(f"task {task.name}: {error}") from None
    for reason in unmatchable_terms(subscription, has_own_sources=True):
        _fail_check(task, checks, reason)
    return subscription


def _fail_check(task: Any, checks: Checks, reason: str) -> None:
    checks.fail_definition(Check.SUBSCRIPTION_MATCHES_NOTHING, task.name, f"task {task.name}: {reason}", task.run)


def _require_event_parameter(task: Any) -> None:
    functions = {"its function": task.run}
    functions |= {f"its {name}": getattr(type(task), name) for name in ("ordering_key", "unique_key")}
    for what, function in functions.items():
        try:
            if callable(function):
                signature_of(function).bind(None)
        except TypeError as error:
            raise ConfigurationError(
                f"task {task.name}: with on, {what} must take the event as its only required argument ({error})"
            ) from None
