"""Call bots and projectors, and convert their results and exceptions to outcomes."""

from __future__ import annotations

import inspect
import logging
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.domain.bot import Run, launch_arguments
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
from outbox_core.domain.payload import result_as_json
from outbox_core.domain.projector import Projection
from outbox_core.events.context import acting_for
from outbox_core.events.transaction import OutboxTransaction, open_transaction
from outbox_core.execution.event_loop import run_coroutine, time_limits

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from outbox_core.domain.bot import Bot, BotTransaction
    from outbox_core.domain.effect import Effect, Outcome
    from outbox_core.domain.event import Event
    from outbox_core.domain.subscription import Subscription
    from outbox_core.execution.job import Job, Stores
    from outbox_core.ports.runtime import Runtime, SoftLimit
    from outbox_core.ports.store import TenantStore


_log = logging.getLogger("outbox.run")

_MIN_DELAY_S, _MAX_DELAY_S = 0.2, 2.0
_MAX_BACKOFF = timedelta(minutes=1)
_JITTER_LOW, _JITTER_WIDTH = 0.8, 0.4


@dataclass(frozen=True, slots=True, kw_only=True)
class Launch:
    """One call of a bot. `started_at` is in server time."""

    bot: Bot
    effect: Effect
    subscription: Subscription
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
        with acting_for(run.tenant):
            result = self.bot.function(run, **launch_arguments(self.subscription, self.event))
            awaited = transaction is None and inspect.iscoroutine(result)
            return result_as_json(run_coroutine(result) if awaited else result)

    def failure_recorder(self, job: Job) -> Callable[[str], RunRecord]:
        """Return a function that builds a failed run's record from its error message."""
        return lambda error: self.record(job.now(), error=error)

    def record(self, finished_at: datetime, result: Any = None, error: str | None = None) -> RunRecord:  # noqa: ANN401
        """Return the record of the run."""
        return RunRecord(
            bot_id=self.bot.bot_id,
            args=self.subscription.vars,
            started_at=self.started_at,
            finished_at=finished_at,
            result=result,
            error=error,
        )


def launch_bot(stores: Stores, runtime: Runtime, job: Job, launch: Launch) -> Outcome | None:
    """Run the bot and return its outcome, or None if its transaction may have committed.

    Bot errors become outcomes. Raises ClaimLostError if another worker has claimed the effect.
    """
    if launch.bot.transactional:
        return _in_transaction(stores(job.effect.tenant_id), runtime, job, launch)
    try:
        with (
            attempt(runtime, launch.effect, launch.bot.bot_id),
            running(runtime, job, launch.bot.bot_id, launch.bot.limit(runtime.limits)),
        ):
            result = launch.call()
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        return outcome_from_exception(error, launch.failure_recorder(job))
    return Delivered(launch.record(job.now(), result))


def _in_transaction(store: TenantStore, runtime: Runtime, job: Job, launch: Launch) -> Outcome | None:
    """Commit the bot's writes, its run record and the done mark together, so the launch happens exactly once (E37)."""
    effect, limits = launch.effect, runtime.limits
    limit = launch.bot.limit(limits)
    try:
        with (
            attempt(runtime, effect, launch.bot.bot_id, ClaimLostError, TransientError, EventConflictError),
            claim_transaction(store, runtime, job, limit) as transaction,
        ):
            with running(runtime, job, launch.bot.bot_id, limit):
                result = launch.call(transaction)
            outcome = Delivered(launch.record(job.now(), result))
            commit_outcome(store, runtime, job, transaction, outcome)
    except ClaimLostError:
        raise
    except UnclearCommitError:
        # The next claim either finds the run record or runs the bot again.
        return None
    except (TransientError, EventConflictError) as error:
        return contended(runtime, effect, job.now(), error)
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        return outcome_from_exception(error, launch.failure_recorder(job))
    return outcome


@contextmanager
def claim_transaction(store: TenantStore, runtime: Runtime, job: Job, limit: timedelta) -> Iterator[OutboxTransaction]:
    """Open the transaction of a transactional bot or task. Raises ClaimLostError."""
    # A renewal would abort the transaction, so extend the lease for the whole run first.
    effect_id = job.effect.effect_id
    if store.effects.renew(job.claim, [effect_id], limit + TRANSACTIONAL_MARGIN) != 1:
        raise ClaimLostError(f"{effect_id}: the claim no longer holds the effect")
    with open_transaction(store, runtime) as transaction:
        yield transaction


def commit_outcome(
    store: TenantStore, runtime: Runtime, job: Job, transaction: OutboxTransaction, outcome: Outcome
) -> None:
    """Commit a transaction with the job's outcome and follow-on tasks. Raises ClaimLostError."""
    settled = settlement(job.effect, outcome, job.now(), runtime.limits, jitter=1.0)
    if job.result.follow_ons:
        store.effects.enqueue(job.result.follow_ons, transaction.transaction)
    transaction.commit(lambda opened: store.effects.settle_in(opened, job.claim, job.effect.effect_id, settled))
    job.result.committed = True


def check_projection(runtime: Runtime, job: Job) -> Outcome | None:
    """Return the outcome of a projection that cannot run. An unbound board is a failure (E22)."""
    board = job.effect.attributes.snapshot.board
    binding = job.context.bindings.get(board)
    if binding is None:
        return Failed(f"board {board!r} has no binding, so the move cannot be projected", error_class="BoardNotBound")
    if isinstance(binding, str):
        return Failed(f"the binding of board {board!r} cannot be read: {binding}", error_class="UnreadableBinding")
    if runtime.projectors.get(binding.kind) is None:
        return PassedOver(f"this worker does not know a projector of kind {binding.kind!r}")
    return None


def project_move(runtime: Runtime, job: Job, event: Event) -> Outcome:
    """Call the projector for the board's binding. Projector errors become outcomes.

    Projectors run at least once, with the effect id as their idempotency key.
    """
    effect, binding = job.effect, job.binding
    projector = runtime.projectors.get(binding.kind)
    if projector is None:
        return PassedOver(f"this process does not know a projector of kind {binding.kind!r}")
    projection = Projection(
        effect_id=effect.effect_id,
        tenant=effect.tenant_id,
        event=event.copy(),
        board=effect.attributes.snapshot.board,
        target=binding.target,
        attempt=effect.attempts + 1,
    )
    try:
        with (
            attempt(runtime, effect, binding.kind),
            running(runtime, job, binding.kind, runtime.limits.effect_time_limit),
        ):
            require_finished(projector.function(projection), "the projector")
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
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
def running(
    runtime: Runtime, job: Job, bot_id: str, limit: timedelta | None, soft: SoftLimit | None = None
) -> Iterator[None]:
    """Trace the block, interrupt it after `limit`, and record its duration even if it fails."""
    started = runtime.clock.monotonic()
    token = time_limits.set((limit, soft))
    try:
        with (
            runtime.spans.run(job.effect, bot_id),
            runtime.interrupt.limit(limit, soft) if limit or soft else nullcontext(),
        ):
            yield
    finally:
        time_limits.reset(token)
        job.result.ran = (bot_id, runtime.clock.monotonic() - started)


def outcome_from_exception(error: BaseException, record: Callable[[str], RunRecord] | None = None) -> Outcome:
    """Convert an exception from user code to an outcome. `record` builds a run record from the error message.

    RetryLater postpones and DefinitiveError dead-letters. Anything else, including a timeout, is a failed attempt.
    """
    reraise_shutdown(error)
    if isinstance(error, RetryLater):
        return Postponed(error.delay, _safe_str(error))
    failed = failure_from_exception(error)
    return failed if record is None else replace(failed, run=record(failed.error))


def failure_from_exception(error: BaseException) -> Failed:
    """Describe an exception as a failed attempt."""
    message = _safe_str(error)
    text = message if isinstance(error, BotOverstayedError) else f"{type(error).__name__}: {message}"
    return Failed(
        bounded(text),
        definitive=isinstance(error, DefinitiveError),
        error_class=type(error).__name__,
        traceback=stored_traceback(error),
    )


def _safe_str(error: BaseException) -> str:
    try:
        return str(error)
    except Exception as str_error:  # noqa: BLE001 - __str__ is user code too
        return f"str() of the exception raised {type(str_error).__name__}"


def contended(runtime: Runtime, effect: Effect, now: datetime, error: Exception) -> Postponed:
    """Postpone an effect by a random 0.2 to 2 s, so that conflicting transactions do not collide again.

    The delay grows to a tenth of the time already waited, up to a minute. A bot that always aborts its own transaction
    looks like contention, and must not keep a worker busy.
    """
    fraction = (runtime.entropy.jitter() - _JITTER_LOW) / _JITTER_WIDTH
    delay = timedelta(seconds=_MIN_DELAY_S + fraction * (_MAX_DELAY_S - _MIN_DELAY_S))
    waited = now - (effect.waiting_since or now)
    return Postponed(max(delay, min(waited / 10, _MAX_BACKOFF)), f"its transaction was aborted: {error}")
