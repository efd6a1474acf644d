"""Execute one claimed effect: check it against the current subscription, then launch, project or promote."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.domain import effect as effects
from outbox_core.domain.board import without_labels
from outbox_core.domain.effect import (
    PROMOTED,
    Delivered,
    Dropped,
    DropReason,
    Failed,
    Hung,
    PassedOver,
    Paused,
    Refused,
    Rerouted,
    Settlement,
)
from outbox_core.domain.effect_lifecycle import DONE
from outbox_core.domain.errors import CardNotFoundError, ClaimLostError, OutboxError, TransientError, UnclearCommitError
from outbox_core.domain.event import Event
from outbox_core.domain.flow import DEFAULT_RETRIES, RetryPolicy
from outbox_core.domain.queues import limited_bot
from outbox_core.domain.subscription import BOARD_MODE, DIRECT, Subscription, mismatch
from outbox_core.execution.handlers import (
    Launch,
    check_projection,
    contended,
    failure_from_exception,
    launch_bot,
    project_move,
)
from outbox_core.execution.task import check_task, launch_task, run_task
from outbox_core.placement import placement_of
from outbox_core.ports.telemetry import Alarm

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.domain.bot import Bot
    from outbox_core.domain.effect import Effect, Outcome
    from outbox_core.execution.context import ExecutionContext
    from outbox_core.execution.job import Job, Result, Stores
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.unknown")


def check_effect(runtime: Runtime, job: Job) -> Outcome | None:  # noqa: PLR0911 - one return per check
    """Return the outcome of a job that must not run, or None if it must. Calls no user code and no store."""
    effect, context = job.effect, job.context
    if effect.call is not None and effect.owner == effect.tenant_id:
        return check_task(runtime, job, effect.call)
    retries = retry_policy(runtime, job)
    if retries is not None and retries.exhausted(effect.attempts, runtime.limits):
        return Hung()
    if effect.owner != effect.tenant_id:
        return Refused(f"tenant mismatch: the effect's key has {effect.owner!r}, its tenant_id is {effect.tenant_id!r}")
    if effect.effect_id in context.finished:
        return Delivered()
    match effect.kind:
        case effects.LAUNCH:
            return _check_launch(runtime, job)
        case effects.PROJECTION:
            return _missing_event(job) or check_projection(runtime, job)
        case unknown:
            return PassedOver(f"this worker does not know the kind {unknown!r}")


def run_effect(stores: Stores, runtime: Runtime, job: Job) -> Result:
    """Run a job that has passed `check_effect`. Errors of user code become outcomes. See docs/decisions/0001."""
    effect, result = job.effect, job.result
    with job.log_context():
        try:
            result.outcome = _run(stores, runtime, job)
        except ClaimLostError:
            result.lost = True
        except UnclearCommitError:
            pass  # The next claim reads the stored state to see whether the commit succeeded.
        except TransientError as error:
            result.outcome = contended(runtime, effect, job.now(), error)
        except OutboxError as error:
            result.outcome = Failed(f"{type(error).__name__}: {error}", error_class=type(error).__name__)
    return result


def bot_of(runtime: Runtime, job: Job) -> Bot | None:
    """Return the bot that the job would call."""
    subscription = job.context.subscriptions.get(job.effect.sub_id)
    if isinstance(subscription, Subscription) and subscription.mode == DIRECT:
        return runtime.bots.get(subscription.bot_id)
    return None


def retry_policy(runtime: Runtime, job: Job) -> RetryPolicy | None:
    """Return the retry policy of the effect's current bot, or None if this worker does not know that bot."""
    subscription = job.context.subscriptions.get(job.effect.sub_id)
    if not isinstance(subscription, Subscription) or subscription.mode != DIRECT:
        bot = runtime.bots.get(job.effect.bot_id)
        return bot.retries if bot else DEFAULT_RETRIES
    bot = runtime.bots.get(subscription.bot_id)
    if bot is not None:
        return bot.retries
    return DEFAULT_RETRIES if runtime.tasks.get(subscription.bot_id) else None


def _check_launch(runtime: Runtime, job: Job) -> Outcome | None:
    subscription = _current_subscription(job.effect, job.context)
    if not isinstance(subscription, Subscription):
        return subscription
    if subscription.mode == BOARD_MODE:
        return None
    if subscription.mode != DIRECT:
        return PassedOver(f"this worker does not know the mode {subscription.mode!r}")
    if not (runtime.bots.get(subscription.bot_id) or runtime.tasks.get(subscription.bot_id)):
        return PassedOver(f"this worker does not know the bot {subscription.bot_id!r}")
    return _missing_event(job)


def _run(stores: Stores, runtime: Runtime, job: Job) -> Outcome | None:
    effect = job.effect
    if effect.call is not None:
        return run_task(stores, runtime, job)
    if effect.kind == effects.PROJECTION:
        return project_move(runtime, job, job.event)
    if job.subscription.mode == BOARD_MODE:
        return promote_card(stores(effect.tenant_id), runtime, job)
    return _launch(stores, runtime, job)


def _launch(stores: Stores, runtime: Runtime, job: Job) -> Outcome | None:
    effect, subscription = job.effect, job.subscription
    misplaced = _check_placement(runtime, effect, subscription, job.event)
    if misplaced is not None:
        return misplaced
    if subscription.consume_labels and not effect.consume_marked:
        # Done last, so that labels are consumed only if the bot can run.
        outcome = consume_labels(stores(effect.tenant_id), runtime, job)
        if outcome is not None:
            return outcome
        if runtime.clock.monotonic() >= job.lease_ends:
            # The transaction outlasted the lease. The next claim sees the consume mark and launches the bot (E27).
            return None
    bot = runtime.bots.get(subscription.bot_id)
    if bot is None:
        return launch_task(runtime, job)
    launch = Launch(bot=bot, effect=effect, subscription=subscription, event=job.event, started_at=job.now())
    return launch_bot(stores, runtime, job, launch)


def _check_placement(runtime: Runtime, effect: Effect, subscription: Subscription, event: Event) -> Outcome | None:
    """Move an effect that was stored without its bot's queue, limit or ordering key.

    Effects never move back, so workers with different options do not pass one between them.
    """
    try:
        wanted = placement_of(runtime, subscription, event, keyed=not effect.ordering_key)
    except Exception as error:  # noqa: BLE001 - the key function is user code
        failed = failure_from_exception(error)
        return replace(failed, error=f"ordering_key failed: {failed.error}", definitive=True)
    if wanted is None:
        return None
    lacks_limit = limited_bot(wanted.queue) not in {"", limited_bot(effect.queue)}
    return Rerouted(wanted) if wanted.key or lacks_limit or (wanted.queue and not effect.queue) else None


def _current_subscription(effect: Effect, context: ExecutionContext) -> Subscription | Outcome:
    """Return the current subscription, or the effect's outcome if it must not run now (E34).

    An effect that has consumed its labels still runs after the match terms change (E36).
    """
    if context.is_paused(effect):
        return Paused()
    subscription = context.subscriptions.get(effect.sub_id)
    if subscription is None:
        return Dropped(DropReason.SUBSCRIPTION_NOT_FOUND)
    if isinstance(subscription, str):
        return Failed(f"the subscription cannot be read: {subscription}", error_class="UnreadableSubscription")
    if not subscription.enabled:
        return Dropped(DropReason.SUBSCRIPTION_DISABLED)
    if not effect.consume_marked and mismatch(subscription, effect.attributes) is not None:
        return Dropped(DropReason.SUBSCRIPTION_EDITED)
    return subscription


def _missing_event(job: Job) -> Failed | None:
    effect = job.effect
    event = job.context.events.get(effect.event_id)
    if isinstance(event, Event):
        return None
    problem = "is not in the log" if event is None else f"cannot be read: {event.error}"
    return Failed(f"event {effect.event_id} {problem}", definitive=True, error_class="EventNotReadable")


def consume_labels(store: TenantStore, runtime: Runtime, job: Job) -> Outcome | None:
    """Remove the labels and mark the effect in one fenced transaction. Returns None on success.

    A crash before the commit consumes nothing; after it, the next claim finds the mark. The effect is dropped if the
    card or a label is gone, and postponed if the store is unavailable. Raises ClaimLostError, with nothing written, if
    the effect was reclaimed, and UnclearCommitError if the commit may have succeeded.
    """
    effect, labels = job.effect, job.subscription.consume_labels
    try:
        with store.transactions.begin() as transaction:
            card = store.cards.get(effect.attributes.subject, transaction)
            updated = None if card.gone else without_labels(card, labels)
            if updated is None:
                return Dropped(DropReason.CARD_GONE if card.gone else DropReason.LABEL_SPENT)
            store.cards.put(updated, transaction)
            store.effects.mark_consumed(transaction, job.claim, effect.effect_id)
            transaction.commit()
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, effect, job.now(), error)
    return None


def promote_card(store: TenantStore, runtime: Runtime, job: Job) -> Outcome:
    """Assign the bot and its arguments to the card and settle the effect, in one transaction (E38).

    A card that already has this bot is unchanged; a card that is gone drops the effect. Raises the same errors as
    `consume_labels`.
    """
    effect, subscription = job.effect, job.subscription
    try:
        with store.transactions.begin() as transaction:
            card = store.cards.get(effect.attributes.subject, transaction)
            if card.gone:
                return Dropped(DropReason.CARD_GONE)
            if card.bot != subscription.bot_id:
                store.cards.put(replace(card, bot=subscription.bot_id, bot_args=dict(subscription.vars)), transaction)
            store.effects.settle_in(transaction, job.claim, effect.effect_id, Settlement(edge=DONE, outcome=PROMOTED))
            transaction.commit()
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, effect, job.now(), error)
    job.result.committed = True
    return Delivered(outcome=PROMOTED)


def report_unknown(runtime: Runtime, effect: Effect, outcome: PassedOver, now: datetime) -> None:
    """Log an effect that this worker cannot handle, and raise an alarm if it is older than UNKNOWN_KIND_ALARM.

    Each process logs each cause at most once an hour. The alarm stays active while effects are being passed over.
    """
    waited = now - effect.created_at
    if waited <= runtime.limits.unknown_kind_alarm:
        if runtime.said.is_time(f"met {outcome.error}", runtime.clock.monotonic()):
            _log.warning("%s; effect %s waits for a worker that does", outcome.error, effect.effect_id)
        return
    runtime.meters.alarm(Alarm.UNKNOWN_KIND, outcome.error, f"effect {effect.effect_id} waits for it")
    if runtime.said.is_time(outcome.error, runtime.clock.monotonic()):
        _log.error(
            "tenant %s: effect %s has waited for %d s, and %s; start a worker that does, or cancel the effect",
            effect.tenant_id,
            effect.effect_id,
            waited.total_seconds(),
            outcome.error,
        )
