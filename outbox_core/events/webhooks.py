"""What sets the launches of a webhook apart: an endpoint can pause its subscription, and has its own ordering keys."""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.effects.dead_letters import OperatorRequest
from outbox_core.effects.outcomes import Outcome, Paused, Postponed, RunRecord
from outbox_core.effects.pauses import PauseKind, Scope
from outbox_core.events.subscriptions import Subscription

if TYPE_CHECKING:
    from outbox_core.effects.endpoints import EndpointGoneError
    from outbox_core.effects.job import Job
    from outbox_core.events.bots import Bot
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore

_EARLIER_DELIVERY_WAIT = timedelta(seconds=10)
_log = logging.getLogger("outbox.run")


def pause_gone_endpoint(
    store: TenantStore, runtime: Runtime, sent: Subscription, error: EndpointGoneError, run: RunRecord
) -> Outcome:
    """Pause a subscription, and return the outcome that keeps its delivery. May raise TransientError.

    After a crash in between, the delivery's next claim finds the pause.
    """
    current = store.subscriptions.get([sent.sub_id]).get(sent.sub_id)
    if not isinstance(current, Subscription) or current.vars != sent.vars:
        return Postponed(timedelta(0), "its subscription has changed during the delivery", run=run)
    scope = Scope(PauseKind.SUBSCRIPTION, sent.tenant_id, sent.sub_id)
    request = OperatorRequest(by="outbox", why=f"{error.origin} answered 410 Gone", operation=runtime.entropy.token())
    if store.subscriptions.pause(scope, request):
        _log.warning("%s is paused, and keeps its deliveries: %s", scope, request.why)
    return Paused(run)


def key_scope(bot: Bot, sub_id: str) -> str:
    """Return the prefix of a bot's ordering keys. A webhook's apply within one subscription."""
    return f"{bot.bot_id}#{sub_id}" if bot.sends_webhooks else bot.bot_id


def check_delivery(store: TenantStore, bot: Bot, subscription: Subscription, job: Job) -> Outcome | None:
    """Return the outcome of a claimed delivery that must wait after all. May raise TransientError."""
    effect = job.effect
    if subscription.is_held_by(store.subscriptions.pauses()):  # Another one may have got a 410 meanwhile.
        return Paused()
    return _wait_for_earlier_delivery(store, bot, job) if effect.ordering_key else None


def _wait_for_earlier_delivery(store: TenantStore, bot: Bot, job: Job) -> Postponed | None:
    """Keep a key's order across an upgrade. Release 0.4.0 stores it without the subscription, so it has two forms."""
    effect = job.effect
    scope, _, key = effect.ordering_key.partition("|")
    other_scope = key_scope(bot, effect.sub_id) if scope == bot.bot_id else bot.bot_id
    if not store.effects.has_earlier(join_key(other_scope, key), effect.sub_id, effect.seq):
        return None
    reason = "an earlier delivery with its ordering key has not succeeded"
    return Postponed(_EARLIER_DELIVERY_WAIT, reason, deadline=job.now() + _EARLIER_DELIVERY_WAIT)
