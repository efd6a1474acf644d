"""`step.transaction`: commit a body's writes together with its step. An eager call commits them without a step.

An async body runs on the application's own client, because a session works with no other. The asyncio tasks that it has
left running are found and ended. They must end before the transaction does, because a later write in its session would
commit by itself.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import PurePath
from typing import TYPE_CHECKING, Any

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.run.running import acting_for, contended, current_tenant
from outbox_core.engine.workflows.steps import RevokedError
from outbox_core.errors import (
    ClaimLostError,
    ContentionError,
    EventConflictError,
    InvalidInputError,
    TransientError,
    UnclearCommitError,
)
from outbox_core.events.transaction import ConflictPauses, run_in_transaction
from outbox_core.tasks.task import outbox_of
from outbox_core.workflows.eager import EagerLog
from outbox_core.workflows.unawaited import (
    call_synchronous_body,
    never_awaited,
    refers_to,
    require_synchronous_body,
    requiring_awaits,
)
from outbox_core.workflows.writer import LARGE_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.mongo.transactions import AsyncMongoTransaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.workflows.log import StepLog

_logger = logging.getLogger("outbox.run")

_REMEDY = "await each write, call and asyncio task before the body returns"

_LIBRARY_DIRECTORIES = frozenset({"site-packages", "dist-packages"})


def transaction(log: StepLog | EagerLog, step: StoredStep, body: Callable[[OutboxTransaction], object]) -> Any:
    """Return the result of a synchronous body, which is called unless the step has a result."""
    require_synchronous_body(step, body)
    if step.has_result:
        return log.result(step)
    call_body = log.limited(step, partial(call_synchronous_body, step, body))
    if isinstance(log, EagerLog):
        with transacting(log, step) as (store, runtime):
            step = run_in_transaction(store, runtime, lambda opened: log.with_value(step, call_body(opened)))
    else:
        step = transact(log, step, lambda opened: log.with_value(step, call_body(opened)))
        after_transaction(log, step)
    return log.result(step)


def transact(
    log: StepLog, step: StoredStep, body: Callable[[OutboxTransaction], StoredStep], *, is_quick: bool = False
) -> StoredStep:
    """Commit the body's writes together with the step that it returns. A quick body can simply be repeated."""
    committing = False

    def write(opened: OutboxTransaction) -> StoredStep:
        nonlocal committing
        committing = False
        log.output.begin_again(step.label)  # The body is called again after a conflict.
        ended = body(opened)
        committing = True
        opened.at_last(step_writer(log, ended))
        return ended

    before_transaction(log, is_quick=is_quick)
    with transacting(log, step) as (store, runtime):
        try:
            ended = run_in_transaction(store, runtime, write)
        except SoftTimeLimitExceeded as error:
            if committing:  # It may have committed. The next claim reads whether it did.
                log.gate.stop(contended(runtime, log.run.effect, log.now(), error))
            raise
    log.writer.note_stored(ended)
    return ended


def before_transaction(log: StepLog, *, is_quick: bool = False) -> None:
    """Prepare for the step's work, and extend the lease for the length of a transaction."""
    run = log.run
    log.before_work()
    if not is_quick:  # A renewal would abort the transaction, unless the lease is longer already.
        log.writer.patiently(lambda: run.extend_lease(run.limits.transactional_time_limit + TRANSACTIONAL_MARGIN))


@contextmanager
def transacting(log: StepLog | EagerLog, step: StoredStep) -> Iterator[tuple[Tenant, TaskRuntime]]:
    """Yield the store in which to begin a step's transaction, and the runtime.

    The run ends if the fence has refused the step, or if the transaction must be tried again later.
    """
    with log.running(step):
        if isinstance(log, EagerLog):
            outbox = outbox_of(log.task)
            yield outbox.tenant(current_tenant.get()), outbox.runtime
            return
        run = log.run
        try:
            yield run.store, run.runtime
        except RevokedError:
            log.gate.requeue()
        except ClaimLostError as error:
            log.gate.lose(error)
        except TransientError as error:  # It may have committed. The next claim reads whether it did.
            _logger.warning("task %s: step %r will be tried again: %s", log.task.name, step.label, error)
            log.gate.stop(contended(run.runtime, run.effect, run.now(), error))


def step_writer(log: StepLog, ended: StoredStep) -> Callable[[Transaction], None]:
    """Return the last write of a step's transaction, which also gives the lease its usual length again."""
    return lambda opened: log.writer.write(ended, opened, log.now() + log.run.limits.effect_lease)


def after_transaction(log: StepLog, step: StoredStep) -> None:
    """Make room for the results of parallel transactions, which have all passed `before_work` already."""
    if step.size > LARGE_BYTES and len(log.gate.in_progress) > 1:
        log.writer.flush()


async def transact_async(
    log: StepLog | EagerLog, step: StoredStep, body: Callable[[Any], object], client: object
) -> StoredStep:
    """Commit the writes and calls of `body(session)` together with its step. Call `before_transaction` first.

    The body is called again after a conflict. Cancelling it aborts the transaction, but a commit that has begun
    finishes first, so that the run knows whether the step is stored.
    """
    with transacting(log, step) as (store, runtime), acting_for(store.tenant_id):
        pauses = ConflictPauses(runtime)
        while True:
            try:
                async with store.transactions.begin_async(client, runtime.checks) as transaction:
                    value = await log.limited(step, _call_body)(log, step, body, transaction.session)
                    ended = log.with_value(step, value)
                    await _commit(log, ended, transaction)
                    return ended
            except (ContentionError, EventConflictError) as error:
                pause_s = pauses.after(error)
            await asyncio.to_thread(runtime.clock.sleep, pause_s)


async def _call_body(
    log: StepLog | EagerLog, step: StoredStep, body: Callable[[Any], object], session: object
) -> object:
    if not callable(body):
        raise InvalidInputError(f"step {step.label!r}: pass the body itself, not the result of a call")
    if not isinstance(log, EagerLog):
        log.output.begin_again(step.label)
    async with outbox_of(log.task).using(session):
        with requiring_awaits(step, [session], _REMEDY) as returned:
            tasks = BodyTasks(session, log.task.__module__)
            try:
                value = body(session)
                if inspect.isawaitable(value):
                    value = await value
                returned(value)
            finally:
                unfinished = await tasks.end()
            if unfinished:
                raise never_awaited(step, unfinished[0], _REMEDY)
            return value


async def _commit(log: StepLog | EagerLog, ended: StoredStep, transaction: AsyncMongoTransaction) -> None:
    try:
        if isinstance(log, EagerLog):
            await transaction.commit(lambda _opened: None, committed=lambda: None)
        else:
            committed = partial(log.writer.note_stored, ended)
            await transaction.commit(step_writer(log, ended), committed=committed)
    except asyncio.CancelledError as cancellation:
        if isinstance(cancellation.__cause__, UnclearCommitError):  # The task must not go on as if it had aborted.
            raise cancellation.__cause__ from None
        raise


class BodyTasks:
    """The asyncio tasks that descend from one call of a body. `module` is the application's, such as the task's."""

    def __init__(self, session: object, module: str) -> None:
        self._session = session
        self._own_packages = {"outbox_core", module.partition(".")[0]}
        self._earlier = asyncio.all_tasks()

    async def end(self) -> list[str]:
        """Cancel and await the unfinished tasks. Return the names of those that the body had not cancelled itself."""
        names = []
        while tasks := self._unfinished():
            for task in tasks:
                if not task.cancelling():
                    names.append(getattr(task.get_coro(), "__qualname__", task.get_name()))
                    task.cancel()
            await asyncio.wait(tasks)
        return names

    def _unfinished(self) -> list[asyncio.Task[Any]]:
        new = asyncio.all_tasks() - self._earlier
        branches = current_branches.get()
        if branches is None:  # Only the outbox's event loop records which task has started which.
            return [task for task in new if self._has_session(task)]
        lineages = branches.unfinished() if new else {}
        return [task for task, lineage in lineages.items() if not any(map(self._is_independent, lineage))]

    def _is_independent(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task is older than the body, or a library's own, such as a client's monitor."""
        return task in self._earlier or (self._runs_library(task) and not self._has_session(task))

    def _runs_library(self, task: asyncio.Task[Any]) -> bool:
        code = getattr(task.get_coro(), "cr_code", None)
        parts = PurePath(code.co_filename).with_suffix("").parts if code else ()
        packages = [name for directory, name in pairwise(parts) if directory in _LIBRARY_DIRECTORIES]
        return bool(packages) and packages[-1] not in self._own_packages

    def _has_session(self, task: asyncio.Task[Any]) -> bool:
        return refers_to(task.get_coro(), [self._session])
