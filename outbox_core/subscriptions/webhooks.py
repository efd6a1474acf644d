"""What sets the launches of a webhook apart: an endpoint can pause its subscription, and has its own ordering keys."""

from __future__ import annotations

import logging
from dataclasses import replace
from datetime import datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS, join_key
from outbox_core.common.limits import RUN_TTL
from outbox_core.engine.model.flow import RetryPolicy
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.outcomes import Failed, Outcome, Paused, Postponed, RunRecord, overdue_text
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.errors import RetryLater
from outbox_core.events.subscriptions import Subscription
from outbox_core.subscriptions.pausing import release_paused, resumable_subscriptions, resume_work
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.subscriptions.bots import Bot
    from outbox_core.subscriptions.endpoints import EndpointGoneError
    from outbox_core.subscriptions.runtime import Runtime

_EARLIER_DELIVERY_WAIT = timedelta(seconds=10)
_AFTER_REFUSALS = RetryPolicy(backoff=timedelta(seconds=1))
_REUSE_PAUSE = timedelta(milliseconds=250)
_ANY_TENANT = ""
_PAUSED_BY = "outbox"
_GONE = "answered 410 Gone"
_log = logging.getLogger("outbox.run")


def pause_gone_endpoint(
    store: Tenant, runtime: Runtime, sent: Subscription, error: EndpointGoneError, run: RunRecord
) -> Outcome:
    """Pause a subscription, and return the outcome that keeps its delivery. May raise TransientError.

    After a crash in between, the delivery's next claim finds the pause.
    """
    current = store.part(MongoSubscriptions).get([sent.sub_id]).get(sent.sub_id)
    if not isinstance(current, Subscription) or not current.enabled or current.vars != sent.vars:
        return Postponed(timedelta(0), "its subscription has changed during the delivery", run.finished_at, run)
    scope = Scope(PauseKind.SUBSCRIPTION, sent.tenant_id, sent.sub_id)
    why = f"{error.origin} {_GONE}"
    request = OperatorRequest(by=_PAUSED_BY, why=why, operation=runtime.entropy.token(), is_automatic=True)
    if store.part(MongoSubscriptions).pause(scope, request):
        _log.warning("%s is paused, and keeps its deliveries: %s", scope, request.why)
    return Paused(run)


def end_automatic_pause(store: Store, runtime: Runtime, tenant_id: str, sub_id: str) -> None:
    """End the pause that a 410 put on a subscription that is now disabled or removed. Workers drop its deliveries."""
    automatic = [pause.scope for pause in store.pauses.all() if pause.is_automatic]
    scope = next((one for one in automatic if one.tenant_id == tenant_id and one.name == sub_id), None)
    if scope is None:
        return
    request = OperatorRequest(by=_PAUSED_BY, why="it was disabled or removed", operation=runtime.entropy.token())
    resume_work(store, runtime, scope, request)
    if tenant_id == ALL_TENANTS:  # A search by scope does not find the deliveries of a removed subscription.
        waiting = resumable_subscriptions(store, runtime)
        release_paused(store, runtime, ((tenant, name) for tenant, name in waiting if name == sub_id))


def is_endpoint(runtime: Runtime, subscription: Subscription) -> bool:
    """Return whether a subscription sends webhooks. If this process lacks its bot, having a URL counts as that."""
    bot = runtime.bots.get(subscription.bot_id)
    return bot.sends_webhooks if bot else "url" in subscription.vars and not subscription.calls_task


def changes_endpoint(runtime: Runtime, current: Subscription, updated: Subscription) -> bool:
    """Return whether an update changes a webhook's URL."""
    return is_endpoint(runtime, current) and current.vars.get("url") != updated.vars.get("url")


def record_removal(store: Store, tenant_id: str, sub_id: str) -> None:
    """Store the time at which an endpoint is removed, for `await_free_id`."""
    now = store.maintenance.now().isoformat()
    for owner in (tenant_id, _ANY_TENANT):
        store.part(MongoResults).put(_removal_key(owner, sub_id), now, RUN_TTL)


def await_free_id(store: Store, runtime: Runtime, tenant_id: str, sub_id: str) -> datetime | None:
    """Return when an endpoint with this id and any of the same events was last removed, if one was.

    An event's `published_at` errs early. If the removal was a moment ago, this waits, so that the events of the new
    endpoint do not seem to precede it.
    """
    owners = [_ANY_TENANT] if tenant_id == ALL_TENANTS else [tenant_id, ALL_TENANTS]
    removals = store.part(MongoResults).values([_removal_key(owner, sub_id) for owner in owners])
    if not removals:
        return None
    removed_at = max(datetime.fromisoformat(one.text) for one in removals.values())
    if store.maintenance.now() < removed_at + _REUSE_PAUSE:
        runtime.clock.sleep(_REUSE_PAUSE.total_seconds())
    return removed_at


def _removal_key(tenant_id: str, sub_id: str) -> str:
    """The ids are hashed, because a tenant's erasure does not find this value."""
    return f"outbox-removed-{sha256(f'{tenant_id}|{sub_id}'.encode()).hexdigest()}"


def postpone_delivery(job: Job, delay: timedelta, reason: str) -> Postponed:
    """Return a postponement that never fails the delivery, however long it has waited."""
    return Postponed(delay, reason, deadline=job.now() + delay)


def refused_delivery(runtime: Runtime, job: Job, bot: Bot, asked: Postponed, run: RunRecord) -> Outcome:
    """Return the outcome of a response with Retry-After. After RETRY_LATER_MAX, it uses an ordinary attempt.

    The shortest delay doubles with each refusal, up to the bot's backoff. Otherwise a short Retry-After would repeat
    the delivery at a constant rate. The endpoint's hold does not grow, because it may accept its other deliveries.
    """
    now = job.now()
    waited = now - (job.effect.waiting_since or now)
    if waited >= runtime.limits.retry_later_max:
        return Failed(overdue_text(runtime.limits, asked.error), run=run, error_class=RetryLater.__name__)
    shortest = min(policy.delay(job.effect.refusals, runtime.limits) for policy in (_AFTER_REFUSALS, bot.retries))
    delay = max(asked.delay, shortest)
    return replace(postpone_delivery(job, delay, asked.error), run=run)


def key_scope(bot: Bot, sub_id: str) -> str:
    """Return the prefix of a bot's ordering keys. A webhook's apply within one subscription."""
    return f"{bot.bot_id}#{sub_id}" if bot.sends_webhooks else bot.bot_id


def wait_for_earlier_delivery(store: Tenant, bot: Bot, job: Job) -> Postponed | None:
    """Postpone a delivery while an earlier one has its ordering key in the other stored form.

    A stored key begins either with `key_scope` or with the bot's id alone, and the store orders only equal keys.
    """
    effect = job.effect
    scope, _, key = effect.ordering_key.partition("|")
    other_scope = key_scope(bot, effect.sub_id) if scope == bot.bot_id else bot.bot_id
    if not store.effects.has_earlier(join_key(other_scope, key), effect.sub_id, effect.seq):
        return None
    reason = "an earlier delivery with its ordering key has not succeeded"
    return postpone_delivery(job, _EARLIER_DELIVERY_WAIT, reason)
