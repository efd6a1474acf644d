"""The methods of `Outbox` for events, subscriptions and schedules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import Id, as_id, require_id
from outbox_core.common.limits import Duration, as_duration
from outbox_core.common.payload import to_json
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import current_tenant
from outbox_core.errors import InvalidInputError
from outbox_core.events.append import (
    Appended,
    append_events,
    append_in_session,
    check_event,
    event_of_fields,
    traced,
)
from outbox_core.events.model import NewEvent, TenantEvent
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.api import TaskMethods
from outbox_core.tasks.sending.joining import check_no_transaction
from outbox_core.tasks.sending.outgoing import Outgoing, is_made_by_task, recorded_tenant, send_once
from outbox_core.tasks.sql.rows import is_sql_session
from outbox_core.tasks.threads import check_thread_tenant

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.events.keywords import AppendKeywords, MatchKeywords, PublishKeywords
    from outbox_core.events.schedules import Schedule
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.subscriptions.subscribing import NamedTask
    from outbox_core.tasks.registry import Tasks


_T = TypeVar("_T")

_ANY_TIME = datetime(2000, 1, 1, tzinfo=UTC)


def _check_transaction(runtime: Runtime, session: object) -> None:
    if session is None:
        check_no_transaction(runtime, "append", "outbox.publish would join it")
    elif is_sql_session(session):
        raise InvalidInputError("session: an event cannot be appended in a SQL transaction; use outbox.publish")


class EventMethods(TaskMethods):
    """Publishes events, and manages subscriptions and schedules."""

    if TYPE_CHECKING:

        @property
        def runtime(self) -> Runtime:
            """An outbox's runtime also has the bots."""

    def publish(
        self,
        type: str,  # noqa: A002 - the event field's name
        data: object = None,
        *,
        tenant: Id | None = None,
        session: object = None,
        **fields: Unpack[PublishKeywords],
    ) -> str:
        """Publish an event and return its id. It has the tenant, transaction and batch that a task's call would have.

        ```python
        event_id = outbox.publish("order.placed", {"email": "ada@example.com"})
        ```

        `fields` are the other keywords of `append`. Raises InvalidInputError, with nothing written, or TransientError.
        """
        runtime = self.runtime
        tenant_id = require_id(current_tenant.get() if tenant is None else as_id(tenant), "tenant")
        event = event_of_fields(runtime.entropy, {**fields, "type": type, "data": data}, "publish")
        check_event(event, runtime.limits)
        if tenant is None:
            check_thread_tenant(runtime.checks, type, f"The event {type!r} is published")
        if is_made_by_task():
            content = fields.get("event_id") or (event.attributes, event.data)
            identity = (recorded_tenant() if tenant is None else tenant_id, content)
            send = partial(self.publish, type, data, tenant=tenant, session=session, **fields)
            what = f"the event {type!r}"
            return send_once(Outgoing(what, lambda: identity, send, lambda made: made or event.event_id, session))
        if is_replaying():
            return event.event_id
        with runtime.spans.append(tenant_id, [event]) as carrier:
            (event,) = traced([event], carrier)
            if event.attributes.run_id:
                from outbox_core.subscriptions.notices import check_run_id  # noqa: PLC0415 - it loads the subscriptions

                check_run_id(runtime, event)
            self._submit([TenantEvent(tenant_id, event)], session)
        return event.event_id

    async def apublish(
        self,
        type: str,  # noqa: A002 - the event field's name
        data: object = None,
        *,
        tenant: Id | None = None,
        session: object = None,
        **fields: Unpack[PublishKeywords],
    ) -> str:
        """Like `publish`, without blocking the event loop. `session` may be asynchronous."""
        async with self.batch(session).without_awaits():
            return self.publish(type, data, tenant=tenant, **fields)

    def append(self, tenant: Id, *, session: object = None, **event: Unpack[AppendKeywords]) -> Appended:
        """Append one event, given as the keywords of `events.append.new_event`.

        Repeating an `event_id` returns the original sequence number. Without one, each call appends a new event.
        Raises InvalidInputError or EventTooLargeError, with nothing written. For `session`, see `append_many`.
        """
        return self.append_many(tenant, [event], session=session)[0]

    def append_many(
        self, tenant: Id, events: Iterable[NewEvent | Mapping[str, Any]], *, session: object = None
    ) -> Sequence[Appended]:
        """Append events in order, with one block of sequence numbers. Each is a mapping of the keywords of `append`.

        `session` is a pymongo ClientSession from any client of the same replica set. The events join its open
        transaction and become visible only if it commits. Raises InvalidInputError unless its write concern is
        majority. ContentionError means that it aborted and must be retried, which `with_transaction` does for you.

        Append last, because the tenant's drain waits for the transaction to end.
        """
        _check_transaction(self.runtime, session)
        return self._append(tenant, events, session)

    def _append(self, tenant: Id, events: object, session: object) -> Sequence[Appended]:
        if not isinstance(events, Iterable):
            raise InvalidInputError(f"events: expected a list of events, not {events!r:.80}")
        entropy = self.runtime.entropy
        given = list(events)
        new_events = [one if isinstance(one, NewEvent) else event_of_fields(entropy, one, "events") for one in given]

        def restore(recorded: list[list[Any]] | None) -> list[Appended]:
            return list(starmap(Appended, recorded or [[event.event_id, 0] for event in new_events]))

        if is_made_by_task():
            send = partial(self._append, tenant, new_events, session)
            return send_once(Outgoing("an append", lambda: (tenant, given), send, restore, session))
        if is_replaying():
            return restore(None)
        with self._limited_waits():
            if session is None:
                return append_events(self.tenant(tenant), self.runtime, new_events)
            return append_in_session(self.tenant(tenant), self.runtime, new_events, session)

    async def aappend(self, tenant: Id, *, session: object = None, **event: Unpack[AppendKeywords]) -> Appended:
        """Like `append`, without blocking the event loop. `session` may belong to an AsyncMongoClient."""
        appended = await self.aappend_many(tenant, [event], session=session)
        return appended[0]

    async def aappend_many(
        self, tenant: Id, events: Iterable[NewEvent | Mapping[str, Any]], *, session: object = None
    ) -> Sequence[Appended]:
        """Like `append_many`, without blocking the event loop. `session` may belong to an AsyncMongoClient."""
        _check_transaction(self.runtime, session)
        return await self._in_thread(partial(self._append, tenant, events), session)

    def hint(self, tenant: Id) -> None:
        """Announce a tenant's new events within this process. Celery workers do not need this."""
        self.runtime.hints.turn(self.tenant(tenant).tenant_id)

    def run_in_transaction(self, tenant: Id, body: Callable[[OutboxTransaction], _T]) -> _T:
        """Run `body` in a transaction that commits its writes and appends atomically.

        Write through `transaction.database` with `session=transaction.session`, and append with
        `transaction.append(type=…)`. The body is retried after a conflict, so it must have no other side effects.
        """
        with self._limited_waits():
            return run_in_transaction(self.tenant(tenant), self.runtime, body)

    def subscribe(  # noqa: PLR0913 - one keyword per subscription field
        self,
        tenant: Id,
        sub_id: Id,
        bot_id: str | NamedTask,
        *,
        repo: str = "",
        mode: str = "direct",
        consume_labels: Sequence[str] = (),
        vars: Mapping[str, Any] | None = None,  # noqa: A002 - the subscription field's name
        args_var: str = "",
        created_by: str = "",
        delay: Duration = 0,
        **match: Unpack[MatchKeywords],
    ) -> Subscription:
        """Create a subscription that calls a durable task or a webhook for matching events published from now on.

        The tenant "*" subscribes a webhook for all tenants. For that, a task uses `on` instead.

        The match terms are `sources`, `types`, `actions`, `repos`, `authors`, `subject_states` and `labels`. An event
        must have all the labels and one value of each other term. An empty term matches everything.

        `vars` are fixed arguments for the subscriber, and `args_var` names the argument that receives the event.
        `delay`, such as "10m", counts from the time at which the event was stored.

        Idempotent, so it can be called on every start. Raises InvalidInputError if a different subscription has the id,
        a term is invalid, or the subscription is new and this process knows that its subscriber could never run.

        Bots and boards: the subscriber can also be a bot, for one tenant or for "*". Mode `board` assigns the bot to
        the card instead of running it. `consume_labels` are removed from the card before the subscriber starts, so it
        starts once each time they are added.
        """
        from outbox_core.events.subscriptions import Match, Subscription  # noqa: PLC0415 - as above
        from outbox_core.subscriptions import subscribing  # noqa: PLC0415 - a program that only sends does not need it

        check_no_transaction(self.runtime, "subscribe")
        name, tasks = subscribing.target_of(bot_id, self.runtime.tasks)
        terms: dict[str, Any] = {name: _as_tuple(values) for name, values in match.items()}
        try:
            subscription = Subscription(
                tenant_id=as_id(tenant),
                sub_id=as_id(sub_id),
                bot_id=name,
                match=Match(**terms),
                repo=repo,
                mode=mode,
                consume_labels=_as_tuple(consume_labels),
                vars={} if vars is None else to_json(vars, "vars"),
                args_var=args_var,
                origin="app",
                created_by=created_by,
                delay=as_duration(delay, "delay"),
            )
        except TypeError:
            raise InvalidInputError(f"match: no such term among {', '.join(terms)}; see Outbox.subscribe") from None
        check = partial(self._check_subscription, tasks)
        return subscribing.subscribe(self.store, self.runtime, subscription, tasks, check).rule

    async def asubscribe(self, tenant: Id, sub_id: Id, bot_id: str | NamedTask, **options: Any) -> Subscription:  # noqa: ANN401 - the keywords of `subscribe`
        """Like `subscribe`, without blocking the event loop."""
        return await self._in_thread(lambda _: self.subscribe(tenant, sub_id, bot_id, **options), None)

    def declare_subscriptions(self) -> None:
        """Store the subscriptions that the imported tasks declare with `on=`, as a worker does when it starts."""
        from outbox_core.subscriptions.declaring import SubscriptionSync  # noqa: PLC0415 - as in subscribe

        if self._has_store and self.runtime.tasks.keys():
            SubscriptionSync(self.store, self.runtime).sync()

    def update_subscription(self, tenant: Id, sub_id: Id, **changes: Any) -> Subscription:  # noqa: ANN401 - as subscribe
        """Change a subscription in place, keeping its waiting calls, and return it.

        Takes `bot_id`, `vars`, `args_var`, `repo`, `mode`, `consume_labels`, `delay` and the match terms. Each
        replaces that whole field. Waiting matches run with the new subscriber and arguments; those that no longer match
        are dropped. Raises SubscriptionNotFoundError or InvalidInputError, with nothing written.
        """
        from outbox_core.subscriptions.subscribing import update_subscription  # noqa: PLC0415 - as in subscribe

        check_no_transaction(self.runtime, "update_subscription")
        fields = {name: to_json(value, name) if name == "vars" else _as_tuple(value) for name, value in changes.items()}
        check = partial(self._check_subscription, self.runtime.tasks)
        sub_id = require_id(as_id(sub_id), "subscription id")
        return update_subscription(self.store, self.runtime, as_id(tenant), sub_id, fields, check)

    def unsubscribe(self, tenant: Id, sub_id: Id) -> bool:
        """Remove a subscription, and return whether it existed.

        Its waiting calls are dropped as they become due. A webhook's deliveries never go to a new endpoint with its id.
        """
        from outbox_core.subscriptions.subscribing import unsubscribe  # noqa: PLC0415 - as in subscribe

        check_no_transaction(self.runtime, "unsubscribe")
        return unsubscribe(self.store, self.runtime, as_id(tenant), require_id(as_id(sub_id), "subscription id"))

    async def aunsubscribe(self, tenant: Id, sub_id: Id) -> bool:
        """Like `unsubscribe`, without blocking the event loop."""
        return await self._in_thread(lambda _: self.unsubscribe(tenant, sub_id), None)

    def disable_subscription(self, tenant: Id, sub_id: Id) -> bool:
        """Stop giving events to a subscription, and return whether it was enabled.

        Its calls and deliveries that become due while it is disabled are dropped. To keep them, pause it instead.
        Raises SubscriptionNotFoundError.
        """
        return self._set_enabled("disable_subscription", tenant, sub_id, enabled=False)

    def enable_subscription(self, tenant: Id, sub_id: Id) -> bool:
        """Give a subscription the events that are published from now on, and return whether it was disabled.

        `backfill` gives it those that it has missed. Raises SubscriptionNotFoundError.
        """
        return self._set_enabled("enable_subscription", tenant, sub_id, enabled=True)

    def _set_enabled(self, method: str, tenant: Id, sub_id: Id, *, enabled: bool) -> bool:
        from outbox_core.subscriptions.subscribing import set_enabled  # noqa: PLC0415 - as in subscribe

        check_no_transaction(self.runtime, method)
        sub_id = require_id(as_id(sub_id), "subscription id")
        return set_enabled(self.store, self.runtime, as_id(tenant), sub_id, enabled=enabled)

    def _check_subscription(self, tasks: Tasks, subscription: Subscription) -> None:
        from outbox_core.events.subscription_checks import unmatchable_terms  # noqa: PLC0415 - as in subscribe
        from outbox_core.subscriptions.subscribing import check_handler  # noqa: PLC0415 - as in subscribe

        check_handler(subscription, tasks)
        for reason in unmatchable_terms(subscription, has_own_sources=True):
            name = subscription.bot_id
            example = f"{subscription.sub_id} of tenant {subscription.tenant_id}"
            detail = f"a subscription of {name}: {reason}"
            self.runtime.checks.fail(Check.SUBSCRIPTION_MATCHES_NOTHING, name, detail, example=example)

    def schedule(
        self,
        tenant: Id,
        schedule_id: Id,
        cron: str,
        *,
        timezone: str = "UTC",
        type: str | None = None,  # noqa: A002 - the event field's name
        data: object = None,
        catch_up: bool = False,
    ) -> Schedule:
        """Create or replace a schedule that publishes an event at each occurrence. `type` defaults to its id.

        After an outage, the latest missed occurrence is published late, unless a newer one is due or SCHEDULE_GRACE is
        set. With `catch_up`, all of them are. An unchanged expression and zone keep their next occurrence, so this can
        be called on every start. Raises InvalidInputError.
        """
        from outbox_core.events.schedules import Schedule  # noqa: PLC0415 - it loads cronsim
        from outbox_core.events.scheduling import save_schedule  # noqa: PLC0415 - it loads cronsim

        check_no_transaction(self.runtime, "schedule")
        wanted = Schedule(
            tenant_id=as_id(tenant),
            schedule_id=as_id(schedule_id),
            cron=cron,
            timezone=str(timezone),
            type=as_id(schedule_id) if type is None else type,
            data={} if data is None else to_json(data, "data"),
            catch_up=catch_up,
            next_at=_ANY_TIME,
        )
        check_event(wanted.event(wanted.after(_ANY_TIME)), self.runtime.limits)
        return save_schedule(self.store, self.runtime, wanted)

    def schedules(self, tenant: Id) -> Sequence[Schedule]:
        """Return a tenant's readable schedules by id."""
        from outbox_core.events.schedules import Schedule  # noqa: PLC0415 - it loads cronsim
        from outbox_core.events.store.schedules import MongoSchedules  # noqa: PLC0415

        found = []
        for stored in self.store.part(MongoSchedules).find(self.tenant(tenant).tenant_id):
            with suppress(InvalidInputError):
                found.append(Schedule.of(stored))
        return found

    def unschedule(self, tenant: Id, schedule_id: Id) -> bool:
        """Remove a schedule, and return whether it existed. An event that is already due may still be published."""
        from outbox_core.events.store.schedules import MongoSchedules  # noqa: PLC0415

        check_no_transaction(self.runtime, "unschedule")
        return self.store.part(MongoSchedules).remove(
            self.tenant(tenant).tenant_id, require_id(as_id(schedule_id), "schedule id")
        )


def _as_tuple(values: Any) -> Any:  # noqa: ANN401 - validated by Subscription
    """Convert an iterable other than a string or mapping to a tuple. Other values are left for validation."""
    is_single = isinstance(values, str | Mapping) or callable(values)  # The proxy of a task looks iterable.
    return tuple(values) if isinstance(values, Iterable) and not is_single else values
