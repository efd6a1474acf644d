"""Execute one claimed effect: check it against the current subscription, then launch, project or promote."""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.domain import effect as effects
from outbox_core.domain.board import without_labels
from outbox_core.domain.bot import Bot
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
    settlement,
)
from outbox_core.domain.effect_lifecycle import DONE
from outbox_core.domain.errors import CardNotFoundError, ClaimLostError, OutboxError, TransientError, UnclearCommitError
from outbox_core.domain.event import Event
from outbox_core.domain.flow import DEFAULT_RETRIES, RetryPolicy
from outbox_core.domain.queues import limited_bot
from outbox_core.domain.subscription import BOARD_MODE, DIRECT, Subscription, mismatch
from outbox_core.execution.handlers import Launch, contended, failure_from_exception, launch_bot, project_move
from outbox_core.execution.task import ClaimedTask, launch_task
from outbox_core.placement import placement_of
from outbox_core.ports.telemetry import Alarm

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from outbox_core.domain.effect import Effect, Outcome
    from outbox_core.execution.claim import ClaimState, ExecutionContext
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.unknown")


def execute_effect(
    store: TenantStore, runtime: Runtime, state: ClaimState, effect: Effect, context: ExecutionContext
) -> Settlement | None:
    """Run one effect and return its settlement, or None if there is nothing left for this worker to write.

    Bot errors become outcomes. Raises ClaimLostError, with nothing written, if another worker has claimed the effect.
    See docs/decisions/0001.
    """
    started = runtime.clock.monotonic()
    try:
        outcome = _run_effect(store, runtime, state, effect, context)
    except ClaimLostError:
        raise
    except UnclearCommitError:
        # The next claim reads the stored state to see whether the commit succeeded.
        return None
    except TransientError as error:
        outcome = contended(runtime, effect, state.server_now(), error)
    except OutboxError as error:
        outcome = Failed(f"{type(error).__name__}: {error}", error_class=type(error).__name__)
    finally:
        runtime.pace.note(effect.tenant_id, effect.bot_id or effect.kind, runtime.clock.monotonic() - started)
    if outcome is None:
        return None
    if isinstance(outcome, PassedOver):
        raise_unknown_alarm(runtime, effect, outcome, state.server_now())
    retries = _retries(runtime, effect, context) or DEFAULT_RETRIES
    return settlement(effect, outcome, state.server_now(), runtime.limits, runtime.entropy.jitter(), retries)


def _retries(runtime: Runtime, effect: Effect, context: ExecutionContext) -> RetryPolicy | None:
    """Return the retry policy of the effect's current bot, or None if this worker does not know that bot."""
    subscription = context.subscriptions.get(effect.sub_id)
    if not isinstance(subscription, Subscription) or subscription.mode != DIRECT:
        bot = runtime.bots.get(effect.bot_id)
        return bot.retries if bot else DEFAULT_RETRIES
    bot = runtime.bots.get(subscription.bot_id)
    return bot.retries if bot else DEFAULT_RETRIES if runtime.tasks.get(subscription.bot_id) else None


def _run_effect(  # noqa: PLR0911 - one return per check
    store: TenantStore, runtime: Runtime, state: ClaimState, effect: Effect, context: ExecutionContext
) -> Outcome | None:
    if effect.call is not None and effect.owner == effect.tenant_id == store.tenant_id:
        return ClaimedTask(store, runtime, state, effect, effect.call).execute(context)
    if (retries := _retries(runtime, effect, context)) and retries.exhausted(effect.attempts, runtime.limits):
        return Hung()
    if effect.owner != effect.tenant_id or effect.tenant_id != store.tenant_id:
        return Refused(f"tenant mismatch: the effect's key has {effect.owner!r}, its tenant_id is {effect.tenant_id!r}")
    if effect.effect_id in context.finished:
        return Delivered()
    match effect.kind:
        case effects.LAUNCH:
            return _launch(store, runtime, state, effect, context)
        case effects.PROJECTION:
            event = _event(effect, context)
            return event if isinstance(event, Failed) else project_move(runtime, effect, event, context)
        case unknown:
            return PassedOver(f"this worker does not know the kind {unknown!r}")


def _launch(  # noqa: PLR0911 - one return per check
    store: TenantStore, runtime: Runtime, state: ClaimState, effect: Effect, context: ExecutionContext
) -> Outcome | None:
    subscription = _current_subscription(effect, context)
    if not isinstance(subscription, Subscription):
        return subscription
    if subscription.mode == BOARD_MODE:
        return promote_card(store, runtime, state, effect, subscription)
    if subscription.mode != DIRECT:
        return PassedOver(f"this worker does not know the mode {subscription.mode!r}")
    bot = runtime.bots.get(subscription.bot_id) or runtime.tasks.get(subscription.bot_id)
    if bot is None:
        return PassedOver(f"this worker does not know the bot {subscription.bot_id!r}")
    event = _event(effect, context)
    if isinstance(event, Failed):
        return event
    if (misplaced := _check_placement(runtime, effect, subscription, event)) is not None:
        return misplaced
    if subscription.consume_labels and not effect.consume_marked:
        # Done last, so that labels are consumed only if the bot can run.
        outcome = consume_labels(store, runtime, state, effect, subscription.consume_labels)
        if outcome is not None:
            return outcome
        if state.running_lease_expired:
            # The transaction outlasted the lease. The next claim sees the consume mark and launches the bot (E27).
            return None
    if not isinstance(bot, Bot):
        return launch_task(store, runtime, state, effect, bot, subscription, event)
    launch = Launch(bot=bot, effect=effect, subscription=subscription, event=event, started_at=state.server_now())
    return launch_bot(store, runtime, state, launch)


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
    if not (effect.consume_marked or context.just_matched) and mismatch(subscription, effect.attributes) is not None:
        return Dropped(DropReason.SUBSCRIPTION_EDITED)
    return subscription


def _event(effect: Effect, context: ExecutionContext) -> Event | Failed:
    event = context.events.get(effect.event_id)
    if isinstance(event, Event):
        return event
    problem = "is not in the log" if event is None else f"cannot be read: {event.error}"
    return Failed(f"event {effect.event_id} {problem}", definitive=True, error_class="EventNotReadable")


def consume_labels(
    store: TenantStore, runtime: Runtime, state: ClaimState, effect: Effect, labels: Iterable[str]
) -> Outcome | None:
    """Remove the labels and mark the effect in one fenced transaction. Returns None on success.

    A crash before the commit consumes nothing; after it, the next claim finds the mark. The effect is dropped if the
    card or a label is gone, and postponed if the store is unavailable. Raises ClaimLostError, with nothing written, if
    the effect was reclaimed, and UnclearCommitError if the commit may have succeeded.
    """
    try:
        with store.transactions.begin() as transaction:
            card = store.cards.get(effect.attributes.subject, transaction)
            updated = None if card.gone else without_labels(card, labels)
            if updated is None:
                return Dropped(DropReason.CARD_GONE if card.gone else DropReason.LABEL_SPENT)
            store.cards.put(updated, transaction)
            store.effects.mark_consumed(transaction, state.claim, effect.effect_id)
            transaction.commit()
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, effect, state.server_now(), error)
    return None


def promote_card(
    store: TenantStore, runtime: Runtime, state: ClaimState, effect: Effect, subscription: Subscription
) -> Outcome | None:
    """Assign the bot and its arguments to the card and settle the effect, in one transaction (E38).

    Returns None on success. A card that already has this bot is unchanged; a card that is gone drops the effect. Raises
    the same errors as `consume_labels`.
    """
    try:
        with store.transactions.begin() as transaction:
            card = store.cards.get(effect.attributes.subject, transaction)
            if card.gone:
                return Dropped(DropReason.CARD_GONE)
            if card.bot != subscription.bot_id:
                store.cards.put(replace(card, bot=subscription.bot_id, bot_args=dict(subscription.vars)), transaction)
            store.effects.settle_in(transaction, state.claim, effect.effect_id, Settlement(edge=DONE, outcome=PROMOTED))
            transaction.commit()
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, effect, state.server_now(), error)
    return None


def raise_unknown_alarm(runtime: Runtime, effect: Effect, outcome: PassedOver, now: datetime) -> None:
    """Raise an alarm if an effect that this worker cannot handle is older than UNKNOWN_KIND_ALARM.

    Each process logs each cause at most once an hour. The alarm stays active while effects are being passed over.
    """
    waited = now - effect.created_at
    if waited <= runtime.limits.unknown_kind_alarm:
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
