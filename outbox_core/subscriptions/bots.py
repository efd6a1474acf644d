"""Bots, the callables that launch effects run, and their arguments."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.common.ids import require_id
from outbox_core.common.payload import copy_json
from outbox_core.engine.limits.store.holds import HoldTime, no_limit
from outbox_core.engine.model.flow import DEFAULT_RETRIES, NO_FLOW, Flow, RetryPolicy

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import timedelta

    from outbox_core.common.limits import Limits
    from outbox_core.engine.limits.quotas import Limit
    from outbox_core.events.model import Event
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.endpoints import EndpointHolds
    from outbox_core.tasks.lifespan import Lifespan


class BotTransaction(Protocol):
    """What a transactional bot may do inside its transaction.

    `session` is MongoDB's ClientSession, which must be passed to every write, and `database` is its database. They are
    the only driver objects that handlers receive. Both are None with the in-memory store. For an observer on
    PostgreSQL, `session` is the psycopg connection.
    """

    @property
    def session(self) -> Any: ...  # noqa: D102, ANN401 - see the class
    @property
    def database(self) -> Any: ...  # noqa: D102, ANN401 - see the class

    def append(self, **event: Any) -> str:  # noqa: ANN401 - the keywords of Outbox.append
        """Append an event that becomes visible if and only if the transaction commits. Return its id."""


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


def event_argument(event: Event) -> dict[str, Any]:
    """Return the event as the JSON object passed in `args_var`."""
    attributes = event.attributes
    return {
        "event_id": event.event_id,
        "seq": event.seq,
        "source": attributes.source,
        "type": attributes.type,
        "action": attributes.action,
        "subject": attributes.subject,
        "state": attributes.snapshot.state,
        "from_state": attributes.snapshot.from_state,
        "labels": list(attributes.snapshot.labels),
        "repo": attributes.snapshot.repo,
        "author": attributes.snapshot.author,
        "board": attributes.snapshot.board,
        "data": copy_json(event.data),
    }


def launch_arguments(subscription: Subscription, event: Event) -> dict[str, Any]:
    """Return a copy of the keyword arguments for a subscription's bot."""
    event_kwarg = {subscription.args_var: event_argument(event)} if subscription.args_var else {}
    return {**copy_json(subscription.vars), **event_kwarg}
