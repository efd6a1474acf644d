"""Create, validate, update and enable subscriptions."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.common.ids import ALL_TENANTS, task_bot_id
from outbox_core.common.user_code import signature_of
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError, TransientError
from outbox_core.events.staged_events import relay_tenant
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.subscription_checks import require_storable
from outbox_core.events.subscriptions import DIRECT, EDITABLE, Match, Subscription, differences
from outbox_core.subscriptions.bots import registry
from outbox_core.subscriptions.pausing import release_paused, resumable_subscriptions
from outbox_core.subscriptions.shared import start_time, store_to_change
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions, SharedSubscriptions
from outbox_core.subscriptions.versions import declared_by
from outbox_core.subscriptions.webhooks import (
    await_free_id,
    changes_endpoint,
    end_automatic_pause,
    is_endpoint,
    record_removal,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.subscriptions.bots import Bot
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.registry import Tasks


_DOTTED_NAME = re.compile(r"\w+(\.\w+)+")


@dataclass(frozen=True, slots=True)
class Added:
    """The stored subscription, and whether this call created it."""

    rule: Subscription
    fresh: bool


class NamedTask(Protocol):
    """A Celery task."""

    @property
    def name(self) -> str: ...  # noqa: D102 - Celery's attribute


def target_of(target: str | NamedTask, tasks: Tasks) -> tuple[str, Tasks]:
    """Return the stored name of a bot or task, and the tasks among which to look for it."""
    if isinstance(target, str):
        is_task = tasks.get(task_bot_id(target)) or _DOTTED_NAME.fullmatch(target)
        return (task_bot_id(target) if is_task else target), tasks
    outbox = getattr(getattr(target, "app", None), "outbox", None)
    if outbox is None:
        raise InvalidInputError(f"{target!r:.80} is neither a name nor a task of an app with install(app)")
    return task_bot_id(target.name), outbox.tasks


def with_route(subscription: Subscription, tasks: Tasks) -> Subscription:
    """Return a subscription with its task's route. If this process lacks the task, a worker stores the route."""
    task = tasks.get(subscription.bot_id)
    return replace(subscription, route=task.route if task else None)


def check_handler(subscription: Subscription, tasks: Tasks) -> bool:
    """Return whether this process defines the bot or task. Raises InvalidInputError if it could never run."""
    arguments = dict(subscription.vars)
    if subscription.args_var:
        arguments[subscription.args_var] = None
    bot = registry.get(subscription.bot_id)
    if bot is not None:
        if not bot.flow.batch:  # Its calls take any arguments.
            _require_arguments(bot, arguments)
        if bot.check_vars is not None:
            bot.check_vars(subscription.vars)
        return True
    if subscription.mode == DIRECT and subscription.bot_id in getattr(tasks, "ordinary", ()):
        raise InvalidInputError(
            f"task {subscription.bot_id} is not durable; give it base=DurableTask, or list it in install()"
        )
    task = tasks.get(subscription.bot_id)
    if task is not None:
        task.check(arguments)
    return task is not None


def _require_arguments(handler: Bot, arguments: Mapping[str, Any]) -> None:
    signature = signature_of(handler.function)
    try:
        signature.bind(None, **arguments)  # None replaces the first argument, which the worker supplies.
    except TypeError as error:
        # Omit annotations, whose formatting depends on how the bot's module was compiled.
        plain = (parameter.replace(annotation=parameter.empty) for parameter in signature.parameters.values())
        accepted = ", ".join(map(str, plain))
        raise InvalidInputError(
            f"bot {handler.bot_id!r} takes ({accepted}): with these vars and args_var, {error}"
        ) from None


def subscribe(
    store: Store, runtime: Runtime, subscription: Subscription, tasks: Tasks, check: Callable[[Subscription], None]
) -> Added:
    """Store a subscription for its tenant or for all, as `add_subscription` describes."""
    if is_endpoint(runtime, subscription):
        freed_at = await_free_id(store, runtime, subscription.tenant_id, subscription.sub_id)
        subscription = replace(subscription, id_freed_at=freed_at)
    if not subscription.for_all_tenants:
        tenant = store.tenant(subscription.tenant_id)
        relay_tenant(tenant, runtime)  # Earlier events must be in the log, so that they do not match.
        return add_subscription(tenant, with_route(subscription, tasks), check)
    require_storable(subscription)
    _require_shareable(subscription, runtime, tasks)
    sub_id = subscription.sub_id
    existing = store.part(SharedSubscriptions).get([sub_id]).get(sub_id)
    if sub_id in declared_by(tasks) or (isinstance(existing, Subscription) and existing.declared):
        raise InvalidInputError(f"the task {sub_id} has declared a subscription with this id; use another id")
    if existing is None:
        if owner := store.part(MongoDeclarations).tenant_using(sub_id):
            raise InvalidInputError(f"tenant {owner} already has a subscription {sub_id!r}; use another id")
        check(subscription)
    now = start_time(store, runtime)
    return _insert(store.part(SharedSubscriptions), replace(subscription, created_at=now, added_at=now))


def _require_shareable(subscription: Subscription, runtime: Runtime, tasks: Tasks) -> None:
    name = subscription.bot_id
    is_task = tasks.get(name) or name in getattr(tasks, "ordinary", ()) or _DOTTED_NAME.fullmatch(name)
    if is_task and not runtime.bots.get(name):
        raise InvalidInputError(f"the task {name} cannot be subscribed with the tenant '*'; give it `on=` instead")
    if subscription.declared:
        raise InvalidInputError(f"origin: {subscription.origin!r} is reserved for the subscriptions that tasks declare")


def add_subscription(
    store: Tenant, rule: Subscription, check: Callable[[Subscription], None] = lambda _: None
) -> Added:
    """Store a subscription and return it with its horizon.

    Events already in the log never match; an event that later fills a gap can. A read error creates nothing.
    Idempotent: an identical subscription keeps its horizon, enabled state and origin. Raises InvalidInputError if a
    different subscription has the id or `require_storable` fails. `check` may refuse only a new one.
    """
    require_storable(rule)
    existing = store.part(MongoSubscriptions).get([rule.sub_id]).get(rule.sub_id)
    if isinstance(existing, Subscription) and existing.for_all_tenants:
        # The lookup prefers that subscription only if the tenant has none of this id, or has disabled it.
        if disabled := [one for one in store.part(MongoSubscriptions).all() if one.sub_id == rule.sub_id]:
            return Added(disabled[0], fresh=False)
        if existing.shared:
            raise InvalidInputError(f"subscription {rule.sub_id!r} exists for all tenants; use another id")
        if existing.enabled:
            raise InvalidInputError(
                f"the task {rule.sub_id} declares this subscription for all tenants; use another id"
            )
        existing = None
    if existing is None:
        check(rule)
    cursor = store.part(MongoDrainProgress).load()
    created = replace(rule, horizon=store.part(MongoEventLog).horizon(cursor.seq), created_at=cursor.now)
    return _insert(store.part(MongoSubscriptions), created)


def _insert(subscriptions: MongoSubscriptions, rule: Subscription) -> Added:
    if subscriptions.add(rule):
        return Added(rule, fresh=True)
    prefix = f"tenant {rule.tenant_id} already has a subscription {rule.sub_id!r}"
    existing = subscriptions.get([rule.sub_id]).get(rule.sub_id)
    if existing is None:
        raise TransientError(f"{prefix}, which is being created or removed; try again")
    if isinstance(existing, str):  # The reason why its document cannot be decoded.
        raise InvalidInputError(f"{prefix}, which cannot be read ({existing}); remove it first")
    if conflicts := differences(existing, rule):
        raise InvalidInputError(
            f"{prefix}, with different content: {'; '.join(conflicts)}; "
            "change it with update_subscription() or `outbox subscriptions update`"
        )
    return Added(existing, fresh=False)


def update_subscription(
    store: Store,
    runtime: Runtime,
    tenant: str,
    sub_id: str,
    changes: Mapping[str, Any],
    check: Callable[[Subscription], None],
) -> Subscription:
    """Replace the named fields and match terms, and return the subscription. `check` may refuse the result.

    Raises SubscriptionNotFoundError or InvalidInputError, with nothing written.
    """
    valid = [*(name for name in EDITABLE if name != "match"), *Match.__slots__]
    if unknown := changes.keys() - valid:
        raise InvalidInputError(f"cannot update {min(unknown)!r}; valid fields: {', '.join(valid)}")
    terms = {name: value for name, value in changes.items() if name in Match.__slots__}
    fields = {name: value for name, value in changes.items() if name not in terms}
    tasks = runtime.tasks
    if "bot_id" in fields:
        fields["bot_id"], tasks = target_of(fields["bot_id"], tasks)
    has_new_endpoint = False

    def change(current: Subscription) -> Subscription:
        nonlocal has_new_endpoint
        updated = replace(current, match=replace(current.match, **terms), **fields)
        require_storable(updated)
        if updated.shared and "bot_id" in fields:
            _require_shareable(updated, runtime, tasks)
        check(updated)
        has_new_endpoint = changes_endpoint(runtime, current, updated)
        return with_route(updated, tasks) if updated.bot_id != current.bot_id else updated

    subscriptions = store_to_change(store, tenant, sub_id)
    subscription = subscriptions.update(sub_id, change)
    if has_new_endpoint:
        subscriptions.release_deliveries(sub_id)  # After a crash here, they wait until the former URL's hold ends.
    if "bot_id" in changes:
        # Effects may have been waiting for the old bot's pause. After a crash here, the repair tick resumes them.
        scope = Scope(PauseKind.SUBSCRIPTION, tenant, sub_id)
        waiting = resumable_subscriptions(store, runtime, [scope]) if tenant == ALL_TENANTS else [(tenant, sub_id)]
        release_paused(store, runtime, waiting)
    return subscription


def enable_subscription(store: Tenant, sub_id: str) -> bool:
    """Enable a subscription with a new horizon, and return whether it was disabled.

    Raises SubscriptionNotFoundError.
    """
    if sub_id not in store.part(MongoSubscriptions).get([sub_id]):
        raise SubscriptionNotFoundError(f"tenant {store.tenant_id} has no subscription {sub_id!r}")
    horizon = store.part(MongoEventLog).horizon(store.part(MongoDrainProgress).load().seq)
    return store.part(MongoSubscriptions).set_enabled(sub_id, enabled=True, horizon=horizon)


def set_enabled(store: Store, runtime: Runtime, tenant: str, sub_id: str, *, enabled: bool) -> bool:
    """Enable or disable a subscription of a tenant or of all, and return whether that has changed it."""
    subscriptions = store_to_change(store, tenant, sub_id)
    if not enabled:
        changed = subscriptions.set_enabled(sub_id, enabled=False)
        end_automatic_pause(store, runtime, tenant, sub_id)
        return changed
    if tenant == ALL_TENANTS:
        return subscriptions.set_enabled(sub_id, enabled=True, since=start_time(store, runtime))
    relay_tenant(store.tenant(tenant), runtime)  # Earlier events must be in the log, so that they do not match.
    return enable_subscription(store.tenant(tenant), sub_id)


def unsubscribe(store: Store, runtime: Runtime, tenant: str, sub_id: str) -> bool:
    """Remove a subscription of a tenant or of all, and return whether it existed."""
    subscriptions = store_to_change(store, tenant, sub_id)
    found = subscriptions.get([sub_id]).get(sub_id)
    if isinstance(found, str) or (found and is_endpoint(runtime, found)):  # An unreadable one may be an endpoint.
        record_removal(store, tenant, sub_id)
    existed = subscriptions.remove(sub_id)
    subscriptions.free_ordering_keys(sub_id)  # Even if it is missing: an earlier call may have died here.
    end_automatic_pause(store, runtime, tenant, sub_id)
    return existed
