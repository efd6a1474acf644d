"""Run a claimed task through its handler, and store its follow-on tasks with its outcome."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING
from uuid import NAMESPACE_URL, uuid5

from outbox_core.domain.bot import launch_arguments
from outbox_core.domain.effect import ENQUEUED, Delivered, Failed, PassedOver, Paused, Rerouted, RunRecord, settlement
from outbox_core.domain.errors import EventConflictError, InvalidInputError, TransientError, UnclearCommitError
from outbox_core.domain.flow import Placement
from outbox_core.domain.queues import limited_bot, limited_queue
from outbox_core.events.context import acting_for
from outbox_core.events.transaction import open_transaction
from outbox_core.execution.handlers import (
    claim_transaction,
    commit_settlement,
    contended,
    running,
)
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from datetime import datetime, timedelta

    from outbox_core.domain.effect import Effect, Outcome, Settlement
    from outbox_core.domain.event import Event
    from outbox_core.domain.subscription import Subscription
    from outbox_core.domain.task import NewTask, StoredCall
    from outbox_core.execution.claim import ClaimState, ExecutionContext
    from outbox_core.ports.runtime import Runtime, SoftLimit
    from outbox_core.ports.store import TenantStore
    from outbox_core.ports.tasks import TaskHandler


class ClaimedTask:
    """Implements ports.tasks.TaskRun. A task has no run record, so one write settles it."""

    def __init__(
        self, store: TenantStore, runtime: Runtime, state: ClaimState, effect: Effect, call: StoredCall
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._state = state
        self.effect = effect
        self.call = call
        self.follow_ons: list[NewTask] = []
        self.exhausted = effect.attempts >= runtime.limits.max_effect_attempts

    def execute(self, context: ExecutionContext) -> Outcome | None:
        """Return the task's outcome, or None if a transaction has recorded it."""
        effect = self.effect
        if context.is_paused(effect) and not self.call.revoked:
            return Paused()
        handler = self._runtime.tasks.get(effect.bot_id)
        if handler is None:
            return PassedOver(f"this worker does not know the task {effect.bot_id!r}")
        if handler.flow.limited and not limited_bot(effect.queue):  # The sender did not know the limit.
            return Rerouted(Placement(limited_queue(effect.queue, effect.bot_id), effect.rank))
        with acting_for(effect.tenant_id):
            outcome = handler.run(self)
        if outcome is None or not self.follow_ons:
            return outcome
        _settle_with(self._store, self._runtime, self._state, effect, self._settlement(outcome), self.follow_ons)
        return None

    def now(self) -> datetime:
        """See the port."""
        return self._state.server_now()

    @contextmanager
    def limited(self, hard: timedelta | None, soft: SoftLimit | None = None) -> Iterator[None]:
        """See the port."""
        self._state.limit_running(hard)
        try:
            with running(self._runtime, self.effect, self.effect.bot_id, hard, soft):
                yield
        finally:
            self._state.limit_running(None)

    def transact(self, limit: timedelta, body: Callable[[], Outcome]) -> Outcome | None:
        """See the port."""
        store, runtime, state, effect = self._store, self._runtime, self._state, self.effect
        try:
            with claim_transaction(store, runtime, state, effect, limit) as transaction:
                settled = self._settlement(body())
                commit_settlement(store, runtime, state, transaction, effect, settled, self.follow_ons)
        except UnclearCommitError:
            raise
        except (TransientError, EventConflictError) as error:
            return contended(runtime, effect, self.now(), error)
        finally:
            self.follow_ons.clear()
        return None

    def _settlement(self, outcome: Outcome) -> Settlement:
        return settlement(self.effect, outcome, self.now(), self._runtime.limits, jitter=1.0)


def launch_task(
    store: TenantStore,
    runtime: Runtime,
    state: ClaimState,
    effect: Effect,
    handler: TaskHandler,
    subscription: Subscription,
    event: Event,
) -> Outcome | None:
    """Settle a launch by enqueuing its subscription's task, which then runs with its own queue and retries."""
    task_id, now = str(uuid5(NAMESPACE_URL, effect.effect_id)), state.server_now()
    try:
        task = handler.call(effect.tenant_id, task_id, launch_arguments(subscription, event))
    except InvalidInputError as error:
        return Failed(str(error), definitive=True, error_class=type(error).__name__)
    run = RunRecord(
        bot_id=task.bot_id, args=subscription.vars, started_at=now, finished_at=now, result={"task_id": task_id}
    )
    done = replace(settlement(effect, Delivered(run), now, runtime.limits, jitter=1.0), outcome=ENQUEUED)
    _settle_with(store, runtime, state, effect, done, [replace(task, trace=effect.trace)])
    return None


def _settle_with(
    store: TenantStore,
    runtime: Runtime,
    state: ClaimState,
    effect: Effect,
    settled: Settlement,
    tasks: Sequence[NewTask],
) -> None:
    """Commit a settlement and new tasks together, retrying while the lease lasts."""

    def write() -> None:
        with open_transaction(store, runtime) as transaction:
            commit_settlement(store, runtime, state, transaction, effect, settled, tasks)

    retry_transient(runtime.clock, state.lease_ends, write, retry_denied=True)
