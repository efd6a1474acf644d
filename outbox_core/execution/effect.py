"""Execute one claimed row: decide what it is owed now, and see to it."""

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
    Settlement,
    settlement,
)
from outbox_core.domain.effect_lifecycle import DONE
from outbox_core.domain.errors import CardNotFoundError, ClaimLostError, OutboxError, TransientError, UnclearCommitError
from outbox_core.domain.event import Event
from outbox_core.domain.subscription import BOARD_MODE, DIRECT, Subscription, mismatch
from outbox_core.execution.handlers import Launch, contended, launch_bot, project_move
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
    store: TenantStore, runtime: Runtime, hand: ClaimState, effect: Effect, known: ExecutionContext
) -> Settlement | None:
    """Decide and run one row; return what is to be written for it, None where that is done, or lost, already.

    Never raises for what a bot does; ClaimLostError says that the row is another's, and that nothing was written.
    Source: the execution of the effect outbox decision, docs/decisions/0001.
    """
    began = runtime.clock.monotonic()
    try:
        outcome = _outcome(store, runtime, hand, effect, known)
    except ClaimLostError:
        raise
    except UnclearCommitError:
        # What is stored tells the next claim of it.
        return None
    except TransientError as error:
        outcome = contended(runtime, effect, hand.server_now(), error)
    except OutboxError as error:
        outcome = Failed(f"{type(error).__name__}: {error}", error_class=type(error).__name__)
    finally:
        runtime.pace.note(effect.tenant_id, effect.bot_id or effect.kind, runtime.clock.monotonic() - began)
    if outcome is None:
        return None
    if isinstance(outcome, PassedOver):
        raise_unknown_alarm(runtime, effect, outcome, hand.server_now())
    return settlement(effect, outcome, hand.server_now(), runtime.limits, runtime.entropy.jitter())


def _outcome(
    store: TenantStore, runtime: Runtime, hand: ClaimState, effect: Effect, known: ExecutionContext
) -> Outcome | None:
    if effect.attempts >= runtime.limits.max_effect_attempts:
        return Hung()
    if effect.owner != effect.tenant_id or effect.tenant_id != store.tenant_id:
        return Refused(f"the row's key names tenant {effect.owner!r}, the row tenant {effect.tenant_id!r}")
    if effect.effect_id in known.finished:
        return Delivered()
    match effect.kind:
        case effects.LAUNCH:
            return _launch(store, runtime, hand, effect, known)
        case effects.PROJECTION:
            event = _event(effect, known)
            return event if isinstance(event, Failed) else project_move(runtime, effect, event, known)
        case unknown:
            return PassedOver(f"this worker does not know the kind {unknown!r}")


def _launch(  # noqa: PLR0911 - one line a verdict, in the order in which they are asked
    store: TenantStore, runtime: Runtime, hand: ClaimState, effect: Effect, known: ExecutionContext
) -> Outcome | None:
    rule = _current_rule(effect, known)
    if not isinstance(rule, Subscription):
        return rule
    if rule.mode == BOARD_MODE:
        return promote_card(store, runtime, hand, effect, rule)
    if rule.mode != DIRECT:
        return PassedOver(f"this worker does not know the mode {rule.mode!r}")
    bot = runtime.bots.get(rule.bot_id)
    if bot is None:
        return PassedOver(f"this worker does not know the bot {rule.bot_id!r}")
    event = _event(effect, known)
    if isinstance(event, Failed):
        return event
    if rule.consume_labels and not effect.consume_marked:
        # Last of all before the launch: a label is spent only where its bot can run.
        not_consumed = consume_labels(store, runtime, hand, effect, rule.consume_labels)
        if not_consumed is not None:
            return not_consumed
        if hand.lease_is_over:
            # The transaction outlasted the lease: whoever has the row now finds its mark, and launches (E27).
            return None
    launch = Launch(bot=bot, effect=effect, rule=rule, event=event, started_at=hand.server_now())
    return launch_bot(store, runtime, hand, launch)


def _current_rule(effect: Effect, known: ExecutionContext) -> Subscription | Outcome:
    """Return the rule as it is now, or what becomes of a row that it does not owe any more (E34).

    A row whose labels were consumed for it is owed its launch whatever the rule's terms have become (E36).
    """
    if known.waits(effect):
        return Paused()
    rule = known.rules.get(effect.sub_id)
    if rule is None:
        return Dropped(DropReason.SUBSCRIPTION_NOT_FOUND)
    if isinstance(rule, str):
        return Failed(f"the subscription cannot be read: {rule}", error_class="UnreadableSubscription")
    if not rule.enabled:
        return Dropped(DropReason.SUBSCRIPTION_DISABLED)
    if not (effect.consume_marked or known.just_matched) and mismatch(rule, effect.attributes) is not None:
        return Dropped(DropReason.SUBSCRIPTION_EDITED)
    return rule


def _event(effect: Effect, known: ExecutionContext) -> Event | Failed:
    event = known.events.get(effect.event_id)
    if isinstance(event, Event):
        return event
    why = "is not in the log" if event is None else f"cannot be read: {event.error}"
    return Failed(f"event {effect.event_id} {why}", definitive=True, error_class="EventNotReadable")


def consume_labels(
    store: TenantStore, runtime: Runtime, hand: ClaimState, effect: Effect, labels: Iterable[str]
) -> Outcome | None:
    """Remove the labels and mark the row, in one transaction under the row's fence; None where they are consumed.

    Whoever dies before the commit has spent nothing, whoever dies after it finds the mark. A card that does not carry
    all of them any more has been spent by another effect: Dropped. A stalled worker whose row was claimed again
    changes nothing, since its mark must match: ClaimLostError. UnclearCommitError where it may have happened. A store
    that does not answer postpones the row.
    """
    try:
        with store.transactions.begin() as transaction:
            card = store.cards.get(effect.attributes.subject, transaction)
            spent = None if card.gone else without_labels(card, labels)
            if spent is None:
                return Dropped(DropReason.CARD_GONE if card.gone else DropReason.LABEL_SPENT)
            store.cards.put(spent, transaction)
            store.effects.mark_consumed(transaction, hand.claim, effect.effect_id)
            transaction.commit()
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, effect, hand.server_now(), error)
    return None


def promote_card(
    store: TenantStore, runtime: Runtime, hand: ClaimState, effect: Effect, rule: Subscription
) -> Outcome | None:
    """Stamp the bot and its arguments, and settle the row, in one transaction; None where that is done (E38).

    A card that carries the same bot is left as it is. A gone one drops the row. Raises ClaimLostError
    and UnclearCommitError as `consume_labels` does.
    """
    try:
        with store.transactions.begin() as transaction:
            card = store.cards.get(effect.attributes.subject, transaction)
            if card.gone:
                return Dropped(DropReason.CARD_GONE)
            if card.bot != rule.bot_id:
                store.cards.put(replace(card, bot=rule.bot_id, bot_args=dict(rule.vars)), transaction)
            store.effects.settle_in(transaction, hand.claim, effect.effect_id, Settlement(edge=DONE, outcome=PROMOTED))
            transaction.commit()
    except CardNotFoundError:
        return Dropped(DropReason.CARD_GONE)
    except UnclearCommitError:
        raise
    except TransientError as error:
        return contended(runtime, effect, hand.server_now(), error)
    return None


def raise_unknown_alarm(runtime: Runtime, effect: Effect, outcome: PassedOver, now: datetime) -> None:
    """Raise the alarm where a row that is passed over is older than UNKNOWN_KIND_ALARM.

    One Error log for each thing that is not known, in each process at most once an hour, however many rows wait for it;
    the condition itself stands for as long as rows are passed over.
    """
    waited = now - effect.created_at
    if waited <= runtime.limits.unknown_kind_alarm:
        return
    runtime.meters.alarm(Alarm.UNKNOWN_KIND, outcome.error, f"effect {effect.effect_id} waits for it")
    if runtime.said.is_time(outcome.error, runtime.clock.monotonic()):
        _log.error(
            "tenant %s: effect %s has waited for %d s, and %s; start a worker that does, or remove its subscription",
            effect.tenant_id,
            effect.effect_id,
            waited.total_seconds(),
            outcome.error,
        )
