"""Bots, the callables that launch effects run, and their arguments."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from outbox_core.common.handlers import Function, Registry, Wording, require_callable, require_name, time_limit_of
from outbox_core.common.ids import require_id
from outbox_core.common.payload import copy_json
from outbox_core.engine.limits.quotas import Limit, LimitUse
from outbox_core.engine.limits.store.holds import HoldTime, no_limit
from outbox_core.engine.model.flow import DEFAULT_RETRIES, NO_FLOW, Flow, RetryPolicy
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.events.model import event_argument

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.common.limits import Duration, Limits
    from outbox_core.common.transactions import BotTransaction
    from outbox_core.engine.model.batches import Batch
    from outbox_core.events.model import Event
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.endpoints import EndpointHolds
    from outbox_core.tasks.lifespan import Lifespan


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """One attempt of a launch. `effect_id` is its idempotency key; `attempt` counts from 1.

    `transaction` is set only for a transactional bot. Writes through it commit together with the run record and the
    effect's done state, so the launch happens exactly once.
    """

    effect_id: str
    tenant: str
    event: Event
    attempt: int
    transaction: BotTransaction | None = None
    on_hold: Callable[..., None] | None = field(default=None, repr=False, compare=False)
    endpoints: EndpointHolds | None = field(default=None, repr=False, compare=False)
    webhook_id: str = field(default="", repr=False, compare=False)
    """The `webhook-id` to send instead of `effect_id`, if a backfill repeats a delivery that has never succeeded."""
    app_lifespan: Lifespan | None = field(default=None, repr=False, compare=False)

    def hold_limit(self, until: HoldTime, limit: Limit | str | None = None) -> None:
        """Let nothing start under the bot's limit, as `DurableTask.hold_limit` does."""
        if self.on_hold is None:
            raise no_limit("the bot")
        if limit is None:
            self.on_hold(until)
        else:
            self.on_hold(until, limit)

    async def ahold_limit(self, until: HoldTime, limit: Limit | str | None = None) -> None:
        """Like `hold_limit`, without blocking the event loop."""
        await asyncio.to_thread(self.hold_limit, until, limit)


@dataclass(frozen=True, slots=True, kw_only=True)
class Bot:
    """A registered bot. A `time_limit` of None uses the deployment's default.

    The function returns to succeed. RetryLater postpones the effect, DefinitiveError dead-letters it, and any other
    exception fails the attempt.
    """

    bot_id: str
    function: Callable[..., Any]
    transactional: bool = False
    time_limit: timedelta | None = None
    retries: RetryPolicy = DEFAULT_RETRIES
    flow: Flow = NO_FLOW

    def __post_init__(self) -> None:
        require_id(self.bot_id, "bot id")

    @property
    def _wording(self) -> Wording:
        return Wording(self.bot_id, "bot", "the run", "two bots are called")

    @property
    def check_vars(self) -> Callable[[Mapping[str, Any]], None] | None:
        """Refuses the vars of a new subscription. This and the next belong to a built-in function, under any id."""
        return getattr(self.function, "outbox_check_vars", None)

    @property
    def sends_webhooks(self) -> bool:
        """Whether each of its subscriptions has an endpoint, in the var `url`, which must not hold up the others."""
        return getattr(self.function, "outbox_sends_webhooks", False) is True

    def limit(self, limits: Limits) -> timedelta:
        """Return the time limit of one attempt."""
        ceiling = limits.transactional_time_limit if self.transactional else limits.max_time_limit
        return min(self.time_limit or limits.effect_time_limit, ceiling)


def launch_arguments(subscription: Subscription, event: Event) -> dict[str, Any]:
    """Return a copy of the keyword arguments for a subscription's bot."""
    event_kwarg = {subscription.args_var: event_argument(event)} if subscription.args_var else {}
    return {**copy_json(subscription.vars), **event_kwarg}


registry = Registry[Bot]()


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
) -> Callable[[Function], Function]:
    """Register `function(run, **vars)` as a bot. It may be `async def` unless it is transactional.

    A transactional bot writes only to the outbox's database, through `run.transaction`, and commits exactly once. Other
    bots run at least once, with the same `run.effect_id` each time. `time_limit` defaults to EFFECT_TIME_LIMIT. For
    the other options, see docs/events/bots.md. Raises ConfigurationError if the id is taken, an option is
    invalid or the function is unsuitable, and InvalidInputError for an invalid id.

    With a list as `backoff`, `max_attempts` defaults to one more than its length. If it is higher, the last delay
    repeats. An `ordering_key` function that raises makes the effect a dead letter.
    """
    require_name(bot_id, "bot")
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

    def register(function: Function) -> Function:
        handler = Bot(
            bot_id=bot_id,
            function=function,
            transactional=transactional,
            time_limit=time_limit_of(f"bot {bot_id!r}", time_limit),
            retries=retries,
            flow=NO_FLOW if flow == NO_FLOW else flow,
        )
        require_callable(handler, may_be_async=not transactional)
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
