"""Run a launch's bot, in this process and in this claim: there is no second message that could be lost."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.domain.bot import Run, event_argument
from outbox_core.domain.callbacks import require_finished
from outbox_core.domain.effect import Delivered, Failed, PassedOver, Postponed, RunRecord, bounded, settlement
from outbox_core.domain.errors import (
    BotOverstayedError,
    ClaimLostError,
    DefinitiveError,
    EventConflictError,
    RetryLater,
    TransientError,
    UnclearCommitError,
)
from outbox_core.domain.failures import log_failure, reraise_shutdown, stored_traceback
from outbox_core.domain.limits import TRANSACTIONAL_MARGIN
from outbox_core.domain.payload import copy_json, result_as_json
from outbox_core.domain.projector import Projection
from outbox_core.events.append import tombstone_unused_sequences
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.ports.telemetry import Count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from outbox_core.domain.bot import Bot, BotTransaction
    from outbox_core.domain.effect import Effect, Outcome
    from outbox_core.domain.event import Event
    from outbox_core.domain.subscription import Subscription
    from outbox_core.execution.claim import ClaimState, ExecutionContext
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore


_log = logging.getLogger("outbox.run")

_SHORTEST_S, _LONGEST_S = 0.2, 2.0
_LONGEST_WAIT = timedelta(minutes=1)
_JITTER_LOW, _JITTER_WIDTH = 0.8, 0.4


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """A bot that is due to run: what it runs with, and when it began by the server's time."""

    bot: Bot
    effect: Effect
    rule: Subscription
    event: Event
    started_at: datetime

    def call(self, transaction: BotTransaction | None = None) -> Any:  # noqa: ANN401 - a bot's result
        """Call the bot with its own copy of the event and arguments, and return its result as JSON."""
        run = Run(
            effect_id=self.effect.effect_id,
            tenant=self.effect.tenant_id,
            event=self.event.copy(),
            attempt=self.effect.attempts + 1,
            transaction=transaction,
        )
        named = {self.rule.args_var: event_argument(self.event)} if self.rule.args_var else {}
        return result_as_json(self.bot.function(run, **copy_json(self.rule.vars), **named))

    def recorder(self, hand: ClaimState) -> Callable[[str], RunRecord]:
        """Return what makes the record of a run that failed with a text, now."""
        return lambda error: self.record(hand.server_now(), error=error)

    def record(self, finished_at: datetime, result: Any = None, error: str | None = None) -> RunRecord:  # noqa: ANN401
        """Return the record of the run."""
        return RunRecord(
            bot_id=self.bot.bot_id,
            args=self.rule.vars,
            started_at=self.started_at,
            finished_at=finished_at,
            result=result,
            error=error,
        )


def launch_bot(store: TenantStore, runtime: Runtime, hand: ClaimState, launch: Launch) -> Outcome | None:
    """Run the bot; return what it came to, None where that is written already, or unclear.

    Never raises for what a bot does; ClaimLostError where the row is another's.
    """
    if launch.bot.transactional:
        return _in_transaction(store, runtime, hand, launch)
    try:
        with (
            attempt(runtime, launch.effect, launch.bot.bot_id),
            running(runtime, launch.effect, launch.bot.bot_id, launch.bot.limit(runtime.limits)),
        ):
            result = launch.call()
    except BaseException as error:  # noqa: BLE001 - the named edge: a bot's call
        return outcome_from_exception(error, launch.recorder(hand))
    return Delivered(launch.record(hand.server_now(), result))


def _in_transaction(store: TenantStore, runtime: Runtime, hand: ClaimState, launch: Launch) -> Outcome | None:
    """Commit the bot's writes, its run record and the done mark together, so the launch happens exactly once (E37)."""
    effect, claim, limits = launch.effect, hand.claim, runtime.limits
    limit = launch.bot.limit(limits)
    # A renewal inside would undo the transaction, so the lease is set for the whole run before, once.
    hand.leave_out(effect.effect_id)
    if store.effects.renew(claim, [effect.effect_id], limit + TRANSACTIONAL_MARGIN) != 1:
        raise ClaimLostError(f"{effect.effect_id}: the claim does not hold the row any more")
    unused: list[int] = []
    try:
        with (
            attempt(runtime, effect, launch.bot.bot_id, ClaimLostError, TransientError, EventConflictError),
            store.transactions.begin() as transaction,
        ):
            inside = OutboxTransaction(store, runtime, transaction, unused)
            with running(runtime, effect, launch.bot.bot_id, limit):
                result = launch.call(inside)
            finished = Delivered(launch.record(hand.server_now(), result))
            done = settlement(effect, finished, hand.server_now(), limits, jitter=1.0)
            inside.commit(lambda open_: store.effects.settle_in(open_, claim, effect.effect_id, done))
    except ClaimLostError:
        raise
    except UnclearCommitError:
        # The next claim of it finds the run record, or runs it.
        return None
    except (TransientError, EventConflictError) as error:
        return contended(runtime, effect, hand.server_now(), error)
    except BaseException as error:  # noqa: BLE001 - the named edge: a bot's call
        return outcome_from_exception(error, launch.recorder(hand))
    finally:
        tombstone_unused_sequences(store, unused)
    return None


def project_move(runtime: Runtime, effect: Effect, event: Event, known: ExecutionContext) -> Outcome:
    """Call the projector of the binding's kind; never raises for what it does.

    A board that is bound to nothing now is an error, not a success: the move has nowhere to go (E22). A projector runs
    at least once; the effect id is its idempotency key.
    """
    board = effect.attributes.snapshot.board
    binding = known.bindings.get(board)
    if binding is None:
        return Failed(
            f"board {board!r} is bound to nothing, so the move has nowhere to go", error_class="BoardNotBound"
        )
    if isinstance(binding, str):
        return Failed(f"the binding of board {board!r} cannot be read: {binding}", error_class="UnreadableBinding")
    projector = runtime.projectors.get(binding.kind)
    if projector is None:
        return PassedOver(f"this worker does not know a projector of kind {binding.kind!r}")
    projection = Projection(
        effect_id=effect.effect_id,
        tenant=effect.tenant_id,
        event=event.copy(),
        board=board,
        target=binding.target,
        attempt=effect.attempts + 1,
    )
    try:
        with (
            attempt(runtime, effect, binding.kind),
            running(runtime, effect, binding.kind, runtime.limits.effect_time_limit),
        ):
            require_finished(projector.function(projection), "the projector")
    except BaseException as error:  # noqa: BLE001 - the named edge: a projector's call
        return outcome_from_exception(error)
    return Delivered()


@contextmanager
def attempt(runtime: Runtime, effect: Effect, name: str, *not_failures: type[Exception]) -> Iterator[None]:
    """Enter the host's per-run scope, and log a failure inside it so that error trackers see the run's context."""
    with runtime.scope(name, effect.effect_id):
        try:
            yield
        except BaseException as error:
            reraise_shutdown(error)
            if not isinstance(error, (RetryLater, *not_failures)):
                log_failure(
                    _log, error, "%s failed on effect %s, attempt %d", name, effect.effect_id, effect.attempts + 1
                )
            raise


@contextmanager
def running(runtime: Runtime, effect: Effect, bot_id: str, limit: timedelta) -> Iterator[None]:
    """Hold for the block, which is interrupted after `limit`; however it ends, the run counts."""
    began = runtime.clock.monotonic()
    try:
        with runtime.spans.run(effect, bot_id), runtime.interrupt.limit(limit):
            yield
    finally:
        runtime.meters.count(Count.RUNS, 1, bot_id)
        runtime.meters.count(Count.RUN_SECONDS, runtime.clock.monotonic() - began, bot_id)


def outcome_from_exception(error: BaseException, record: Callable[[str], RunRecord] | None = None) -> Outcome:
    """Return what an exception of a bot or a projector means; `record` makes the run's record of its text.

    RetryLater postpones, a DefinitiveError parks at once, anything else is a try that failed, overstaying too.
    """
    reraise_shutdown(error)
    said = _words_of(error)
    if isinstance(error, RetryLater):
        return Postponed(error.delay, said)
    text = said if isinstance(error, BotOverstayedError) else f"{type(error).__name__}: {said}"
    failed = Failed(
        bounded(text),
        definitive=isinstance(error, DefinitiveError),
        error_class=type(error).__name__,
        traceback=stored_traceback(error),
    )
    return failed if record is None else replace(failed, run=record(failed.error))


def _words_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception as worse:  # noqa: BLE001 - the named edge: an error's own text is the bot's code too
        return f"its text cannot be made, {type(worse).__name__}"


def contended(runtime: Runtime, effect: Effect, now: datetime, error: Exception) -> Postponed:
    """Return the outcome of contention: again after 0.2 to 2 s, so that those that met do not meet again.

    A row that has met others for long waits a tenth of that, up to a minute: a bot that undoes its own transaction
    each time looks the same from here, and must not keep a worker busy for as long as it may.
    """
    share = (runtime.entropy.jitter() - _JITTER_LOW) / _JITTER_WIDTH
    drawn = timedelta(seconds=_SHORTEST_S + share * (_LONGEST_S - _SHORTEST_S))
    waited = now - (effect.waiting_since or now)
    return Postponed(max(drawn, min(waited / 10, _LONGEST_WAIT)), f"its transaction was undone: {error}")
