"""Run a bot once for a batch of launches."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING

from outbox_core.common.limits import as_duration
from outbox_core.common.payload import result_as_json
from outbox_core.common.user_code import reraise_shutdown
from outbox_core.engine.model.batches import BatchCall, Fails, Retries, Succeeds, mark_rest, size_after_error
from outbox_core.engine.model.causes import caused_by_batch, current_cause, current_work
from outbox_core.engine.model.flow import DEFAULT_RETRIES, Placement
from outbox_core.engine.model.outcomes import Crashed, Delivered, Rerouted
from outbox_core.engine.run.batch_writes import BatchWrites, TransactionalCall, current_batch_writes
from outbox_core.engine.run.event_loop import run_coroutine
from outbox_core.engine.run.running import (
    acting_for,
    assigned,
    attempt,
    contended,
    outcome_from_exception,
    running,
)
from outbox_core.errors import (
    BotOverstayedError,
    ClaimLostError,
    EventConflictError,
    OutboxError,
    RetryLater,
    StrictModeError,
    TransientError,
)
from outbox_core.events.batch_caller import running_batch_of
from outbox_core.events.subscriptions import BOARD_MODE
from outbox_core.events.transaction import batch_transaction, commit_outcomes
from outbox_core.subscriptions.bots import launch_arguments
from outbox_core.subscriptions.launching import Launch, prepare_launch, promote_card

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.transactions import BotTransaction
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.store.store import Stores, Tenant
    from outbox_core.subscriptions.launching import EventJob
    from outbox_core.subscriptions.runtime import Runtime


def run_launches(stores: Stores, runtime: Runtime, jobs: Sequence[EventJob]) -> list[Outcome | None]:
    """Return each job's outcome. Since the claim was chosen, a subscription may have been given another bot."""
    outcomes: dict[Job, Outcome | None] = {}
    by_bot: dict[str, dict[EventJob, Launch]] = {}
    for job in jobs:
        launch = _prepare(stores, runtime, job)
        if not isinstance(launch, Launch):
            outcomes[job] = launch
        elif launch.bot.flow.batch:
            by_bot.setdefault(launch.bot.bot_id, {})[job] = launch
        else:
            outcomes[job] = Rerouted(Placement(launch.bot.flow.stored_queue(launch.bot.flow.queue, launch.bot.bot_id)))
    for launches in by_bot.values():
        with assigned(current_work, running_batch_of(stores, list(launches))):
            outcomes |= _BotBatch(runtime, launches).run(stores(jobs[0].effect.tenant_id))
    return [outcomes[job] for job in jobs]


def _prepare(stores: Stores, runtime: Runtime, job: EventJob) -> Launch | Outcome | None:
    try:
        if job.subscription.mode == BOARD_MODE:
            return promote_card(stores(job.effect.tenant_id), runtime, job)
        return prepare_launch(stores, runtime, job)
    except (TransientError, ClaimLostError) as error:  # The fence discards the outcome of a lost job.
        return contended(runtime, job.effect, job.now(), error)


class _BotBatch:
    def __init__(self, runtime: Runtime, launches: Mapping[EventJob, Launch]) -> None:
        self._runtime = runtime
        self._launches = launches
        self._first = next(iter(launches))
        self._bot = launches[self._first].bot
        self._limit = self._bot.limit(runtime.limits)
        self._calls: dict[EventJob, BatchCall] = {}

    def run(self, store: Tenant) -> Mapping[Job, Outcome]:
        """Raises TransientError if its transaction did not commit, or may not have."""
        is_transactional = self._bot.transactional
        try:
            if not is_transactional:
                self._call(None)
                return self._outcomes()
            with batch_transaction(store, self._runtime, list(self._launches), self._limit) as transaction:
                self._call(transaction)
                outcomes = self._outcomes()
                commit_outcomes(store, self._runtime, transaction, outcomes)
        except BaseException as error:  # The bot is user code, and its calls get the error.
            reraise_shutdown(error)
            if is_transactional and isinstance(error, TransientError):
                raise
            is_of_one_call = isinstance(error, BotOverstayedError | StrictModeError)
            if is_of_one_call and len(self._launches) > 1:  # Smaller batches find it.
                return dict.fromkeys(self._launches, Crashed(str(error)))
            if not isinstance(error, RetryLater):
                self._reduce_batch_limits()
            mark_rest(list(self._calls.values()), Fails(error, error.__traceback__), is_rolled_back=is_transactional)
            return self._outcomes()
        return outcomes

    def _reduce_batch_limits(self) -> None:
        """Make the calls of a batch that has raised run in smaller batches. A call's last attempt runs alone."""
        for job in self._launches:
            allowed = (job.retries or DEFAULT_RETRIES).attempts(self._runtime.limits)
            used = job.effect.attempts + 1  # The stored count does not include this attempt yet.
            job.result.batch_limit = size_after_error(len(self._launches), is_last=allowed - used <= 1)

    def _call(self, transaction: BotTransaction | None) -> None:
        call_class = BatchCall if transaction is None else TransactionalCall
        writes = BatchWrites()
        for job, launch in self._launches.items():
            self._calls[job] = call_class(
                id=job.effect.effect_id,
                kwargs=launch_arguments(launch.subscription, launch.event),
                retries=job.effect.attempts,
                run=launch.run(transaction),
            )
        effect = self._first.effect
        effects = [job.effect for job in self._launches]
        cause = caused_by_batch(effects, self._first.claim.claim_id)
        with (
            attempt(self._runtime, effect, self._bot.bot_id, TransientError, EventConflictError),
            running(self._runtime, self._first, self._bot.bot_id, self._limit),
            acting_for(effect.tenant_id),
            assigned(current_cause, cause),
            assigned(current_work, current_work.get()._replace(jobs=list(self._launches))),
            assigned(current_batch_writes, writes),
        ):
            returned = self._bot.function(list(self._calls.values()))
            if transaction is None and inspect.iscoroutine(returned):
                returned = run_coroutine(returned)
            result_as_json(returned)  # It refuses a generator, whose code has not run.
            writes.check(self._runtime.checks, self._bot.bot_id)
        mark_rest(list(self._calls.values()), Succeeds())

    def _outcomes(self) -> dict[Job, Outcome]:
        return {job: self._outcome(job, launch, self._calls[job]) for job, launch in self._launches.items()}

    def _outcome(self, job: EventJob, launch: Launch, call: BatchCall) -> Outcome:
        try:
            if isinstance(call.mark, Succeeds):
                return Delivered(launch.record(job.now(), result_as_json(call.mark.value)))
            error = call.mark.fresh() if isinstance(call.mark, Fails) else _retry_error(call.mark)
        except OutboxError as invalid:
            error = invalid
        job.errors.append(error)
        if isinstance(call.mark, Retries) and isinstance(cause := call.mark.options.get("exc"), BaseException):
            job.errors.append(cause)
        return outcome_from_exception(error, launch.failure_recorder(job))


def _retry_error(mark: Retries | None) -> Exception:
    """With a `countdown`, the call is postponed. Otherwise it uses an attempt, and waits as its bot's options say."""
    countdown = mark.options.get("countdown") if mark else None
    if countdown is None:
        return OutboxError("the bot asked for a retry")
    return RetryLater(as_duration(countdown, "countdown"))
