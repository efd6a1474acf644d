"""Run a claimed task through its handler, and collect its follow-on tasks.

A task has no run record, so one write settles it and its id has one deduplication window.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, cast

from outbox_core.common.caching import unlocked_property
from outbox_core.common.system import retry_transient
from outbox_core.engine.keys.turns import is_line
from outbox_core.engine.limits.lasting import held_limit_text
from outbox_core.engine.limits.quotas import limit_of
from outbox_core.engine.model.causes import (
    RunningWork,
    caused_by,
    caused_by_batch,
    current_cause,
    current_work,
)
from outbox_core.engine.model.flow import Placement
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.outcomes import (
    THIS_WORKER,
    Dropped,
    DropReason,
    Failed,
    Hung,
    PassedOver,
    Paused,
    Rerouted,
)
from outbox_core.engine.model.stored_queues import NEW_CALLS, StoredQueue
from outbox_core.engine.run.runnable import drop_reason, is_paused
from outbox_core.engine.run.running import acting_for, assigned, contended, running
from outbox_core.engine.workflows.paths import NO_CHANGE, PathChange
from outbox_core.engine.workflows.versions import version_of
from outbox_core.errors import (
    EventConflictError,
    InvalidInputError,
    TooLargeForCacheError,
    TransientError,
    UnclearCommitError,
    UnstorableRowError,
)
from outbox_core.events.batch_caller import running_batch_of
from outbox_core.events.transaction import claim_transaction, commit_outcome, extend_lease

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager
    from datetime import datetime, timedelta

    from outbox_core.common.system import SoftLimit
    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.model.effect import Claim, Effect, NewTask, StoredCall
    from outbox_core.engine.model.flow import Flow
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Stores, Tenant
    from outbox_core.engine.workflows.steps import FailedSteps
    from outbox_core.tasks.registry import TaskHandler
    from outbox_core.tasks.runtime import TaskRuntime

UNKNOWN = "outbox.unknown"
"""The built-in task that drops a revoked or expired call whose own task this process lacks."""

_MAX_CLAIMS_TO_LEAVE = 8
"""A new call with more claims is not left to newer workers. They may keep returning it, if their `on` has changed."""


def check_task(runtime: TaskRuntime, job: Job, pauses: frozenset[Scope]) -> Outcome | None:
    """Return the outcome of a task that must not run here and now, or None to pass it to its handler."""
    effect = job.effect
    handler = handler_of(runtime, job)
    if effect.call is not None and effect.call.revoked:
        return Dropped(DropReason.REVOKED) if handler is None else None
    if effect.call is not None and effect.call.workflow is not None and effect.call.workflow.undone_by:
        return Failed("it was undone, so it cannot run again", definitive=True, error_class=InvalidInputError.__name__)
    if pauses and is_paused(effect, handler, pauses):
        return Paused()
    if handler is None:
        return _unknown(effect.name)
    if effect.attempts > runtime.limits.max_effect_attempts:  # Even its failure handlers ended their process.
        return Hung()
    has_versions = (effect.call and effect.call.workflow) or effect.queue.version or runtime.controls.newest_versions
    return _check_place(runtime, handler, job) or (_check_version(runtime, handler, job) if has_versions else None)


def _check_version(runtime: TaskRuntime, handler: TaskHandler, job: Job) -> Rerouted | PassedOver | None:
    """Return the outcome of a call that other workers must run, or that is in the queue of another version."""
    effect = job.effect
    queue = effect.queue
    has_attempts = effect.attempts < runtime.limits.max_effect_attempts
    if job.gives_keys or job.gives_charges or not has_attempts:  # Its body will not run.
        return None
    version = version_of(cast("StoredCall", effect.call).workflow)
    if version and version not in handler.versions and not drop_reason(effect, job.now()):
        if queue.version == str(version):
            return PassedOver(f"{THIS_WORKER} has no version {version} of the task {effect.name!r}")
        wanted = str(version)
    elif queue.version not in {"", NEW_CALLS, str(version)}:  # It may have been claimed without a permit.
        wanted = ""
    elif version or queue.is_left or queue.version or effect.claims > _MAX_CLAIMS_TO_LEAVE:
        return None
    elif runtime.lacks_version(queue.of_version(effect.name, NEW_CALLS)) and not drop_reason(effect, job.now()):
        wanted = NEW_CALLS
    else:
        return None
    return Rerouted(Placement(str(queue.named(runtime.default_queue).of_version(effect.name, wanted)), effect.rank))


def _check_place(runtime: TaskRuntime, handler: TaskHandler, job: Job) -> Rerouted | Failed | None:
    """Return the outcome of a call that is in the wrong stored queue. Marks a job that must first complete its call."""
    effect = job.effect
    has_permit = bool(effect.queue.key) and not effect.queue.is_left
    has_attempts = effect.attempts < runtime.limits.max_effect_attempts
    is_incomplete = _is_incomplete(handler, job) and has_attempts
    needs_charges = handler.flow.lacks_charges(effect.charges) and not drop_reason(effect, job.now())
    if needs_charges and not has_attempts:  # It fails without running, and no limit would admit it.
        return None
    if needs_charges and not is_incomplete and not effect.queue.is_left:
        # Each call needs a process for this, so a backlog of them must not be ahead of other tasks' calls.
        return Rerouted(Placement(str(effect.queue.named(runtime.default_queue).left_for(effect.name)), effect.rank))
    if is_incomplete or needs_charges:
        if has_permit:  # Giving keys must use no permit, and is not done in a batch.
            return Rerouted(Placement(str(effect.queue.shared), effect.rank))
        job.gives_keys = is_incomplete
        job.gives_charges = not is_incomplete
        return None
    return _check_permits(runtime, handler.flow, job, has_permit=has_permit)


def _check_permits(runtime: TaskRuntime, flow: Flow, job: Job, *, has_permit: bool) -> Rerouted | Failed | None:
    """A call lacks permits if its sender did not know the limits, a worker has left it, or an operator retried it."""
    effect = job.effect
    call = cast("StoredCall", effect.call)
    lacks_lasting = flow.lasting and flow.lacks_lasting_permit(effect.tenant_id, effect.charges, call.lasting_permit)
    if not runtime.quotas(effect.name) or (has_permit and not lacks_lasting):
        return None
    if drop_reason(effect, job.now()):  # An expired call needs no permit.
        return None
    if flow.lasting and flow.lasting.key in call.held_keys:
        text = held_limit_text(effect.name, flow.lasting)
        return Failed(text, definitive=True, error_class=InvalidInputError.__name__)
    return to_limits(runtime, flow, effect)


def to_limits(runtime: TaskRuntime, flow: Flow, effect: Effect, charges: Charges = ()) -> Rerouted:
    """Return the outcome that moves a call to the stored queue in which it waits for permits."""
    queue = flow.separate_queue(runtime.named_queue(str(effect.queue.shared)), effect.name)
    permit = cast("StoredCall", effect.call).lasting_permit
    if not flow.lacks_lasting_permit(effect.tenant_id, charges or effect.charges, permit):
        queue = str(replace(StoredQueue.parse(queue), is_entry=False))
    return Rerouted(Placement(queue, effect.rank, charges=charges))


def _is_incomplete(handler: TaskHandler, job: Job) -> bool:
    """Return whether this is a call by name that must get its task's keys or tags before it runs."""
    effect = job.effect
    if effect.call is None or not effect.call.lacks_keys:
        return False
    return (needs_keys(handler, effect) or bool(handler.tag_entries)) and not drop_reason(effect, job.now())


def needs_keys(handler: TaskHandler, effect: Effect) -> bool:
    """Return whether a task's options change the keys of a call by name."""
    must_not_block = bool(effect.ordering_key) and handler.flow.on_dead_letter != "block"
    return handler.has_keys or must_not_block


def run_task(stores: Stores, runtime: TaskRuntime, job: Job) -> Outcome:
    """Run a task that has passed `check_task`."""
    handler = handler_of(runtime, job)
    if handler is None:
        return _unknown(job.effect.name)
    with (
        acting_for(job.effect.tenant_id),
        assigned(current_cause, caused_by(job.effect)),
        assigned(current_work, RunningWork([job], job.effect.effect_id)),
    ):
        run = ClaimedTask(stores, runtime, job)
        if job.gives_charges:
            return handler.give_charges(run)
        return handler.give_keys(run) if job.gives_keys else handler.run(run)


def run_tasks(stores: Stores, runtime: TaskRuntime, jobs: Sequence[Job]) -> Sequence[Outcome]:
    """Run the jobs of a batch, which have passed `check_task`."""
    if jobs[0].gives_keys or jobs[0].gives_charges:
        return [run_task(stores, runtime, jobs[0])]
    effect = jobs[0].effect
    handler = cast("TaskHandler", runtime.tasks.get(effect.name))
    effects = [job.effect for job in jobs]
    cause = caused_by_batch(effects, jobs[0].claim.claim_id)
    with (
        acting_for(effect.tenant_id),
        assigned(current_cause, cause),
        assigned(current_work, running_batch_of(stores, jobs)),
    ):
        return handler.run_batch([ClaimedTask(stores, runtime, job) for job in jobs])


def handler_of(runtime: TaskRuntime, job: Job) -> TaskHandler | None:
    """Return the handler of a task. If this process lacks it, a revoked or expired call gets that of UNKNOWN."""
    handler = runtime.tasks.get(job.effect.name)
    if handler is None and drop_reason(job.effect, job.now()):
        return runtime.tasks.get(UNKNOWN)
    return handler


def _unknown(name: str) -> PassedOver:
    return PassedOver(f"{THIS_WORKER} has no durable task {name!r}")


class ClaimedTask:
    """One run of a claimed task."""

    def __init__(self, stores: Stores, runtime: TaskRuntime, job: Job) -> None:
        self._stores = stores
        self.runtime = runtime
        self.job = job
        self.effect = job.effect
        self.claim_id = job.claim_id
        self.call = cast("StoredCall", job.effect.call)
        self.follow_ons: list[NewTask] = job.result.follow_ons
        """Tasks added to this list are stored atomically with the outcome."""
        self.exhausted = job.effect.attempts >= runtime.limits.max_effect_attempts
        """Whether crashes have used all its attempts, so that it must fail without running."""
        self.is_last_attempt = job.effect.attempts + 1 >= runtime.limits.max_effect_attempts
        self.pool_limits = job.pool_limits
        """Whether the worker's pool enforces the time limits."""
        self.may_linger: Callable[[], bool] = lambda: False
        """Says whether the run may keep its process while it waits for a signal; see `workflows/lingering.py`."""
        self.is_crowded: Callable[[], bool] = lambda: False
        """Says whether other work may be waiting for the run's process; see `workflows/turns.py`."""
        self.time_limit: timedelta | None = None
        """The shorter of its hard and soft limits."""
        self.now = job.now
        """Estimates the server time."""
        self.limits = runtime.limits
        self.entropy = runtime.entropy

    @unlocked_property
    def store(self) -> Tenant:
        """The store of the task's tenant."""
        return self._stores(self.effect.tenant_id)

    @unlocked_property
    def claim(self) -> Claim:
        """The claim of this task alone, for fenced writes."""
        return self.job.claim

    @property
    def ordering_key(self) -> str:
        """The ordering key that the application has given it, or ""."""
        return "" if is_line(self.effect.ordering_key) else self.effect.ordering_key

    @property
    def held_keys(self) -> list[str]:
        """Its ordering key and the key of its lasting limit, which the tasks that it waits for cannot have."""
        permit = self.call.lasting_permit
        return [key for key in (self.ordering_key, permit and limit_of(permit.limiter)) if key]

    def extend_lease(self, lease: timedelta) -> None:
        """Make the lease last at least this long from now. Raises ClaimLostError."""
        extend_lease(self.store, self.job, lease)

    def store_version(self, version: int) -> None:
        """Store the call's version, however long MongoDB is down. Raises ClaimLostError or RevokedError."""
        write = partial(self.store.effects.record_version, self.claim, version)
        retry_transient(self.runtime.clock, math.inf, write, retry_denied=True)

    def remove_steps(self, failed: FailedSteps) -> None:
        """Remove stored steps in the write that stores the outcome."""
        self.job.result.failed_steps = failed

    def change_path(self, change: PathChange) -> None:
        """Change the open wait and the patches in the write that stores the outcome."""
        self.job.result.path = None if change == NO_CHANGE else change

    def note_steps(self) -> None:
        """Note that the task has steps, so that it may have been sent signals."""
        self.job.result.has_steps = True

    def announce(self, queue: str) -> None:
        """Tell this process that a task of the tenant may be due in a stored queue."""
        hint_queue(self.runtime.hints, self.effect.tenant_id, queue)

    def postponable_until(self, *, is_renewed: bool) -> datetime:
        """Return until when the task may be postponed. That time `is_renewed` if this run has finished a step."""
        since = None if is_renewed else self.effect.waiting_since
        return (since or self.now()) + self.limits.retry_later_max

    def limited(self, hard: timedelta | None, soft: SoftLimit | None = None) -> AbstractContextManager[None]:
        """Trace and measure the task's body, and interrupt it at its time limits."""
        return running(self.runtime, self.job, self.effect.name, hard, soft)

    def transact(self, limit: timedelta, body: Callable[[], Outcome]) -> Outcome | None:
        """Commit the body's writes with the outcome that it returns, and return None. Its errors propagate.

        Returns a postponement after a conflict. Raises ClaimLostError or UnclearCommitError, and UnstorableRowError if
        MongoDB can never accept the transaction.
        """
        store = self._stores(self.effect.tenant_id)
        runtime = self.runtime
        job = self.job
        try:
            with claim_transaction(store, runtime, job, limit) as transaction:
                commit_outcome(store, runtime, job, transaction, body())
        except UnclearCommitError:
            raise
        except TooLargeForCacheError as error:
            raise UnstorableRowError(str(error)) from error
        except (TransientError, EventConflictError) as error:
            return contended(runtime, self.effect, self.now(), error)
        finally:
            if not job.result.committed:
                self.follow_ons.clear()
        return None
