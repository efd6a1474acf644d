"""`step.transaction` with an async body, on the application's own client, because a session works with no other."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.engine.run.running import acting_for
from outbox_core.errors import (
    ContentionError,
    EventConflictError,
    InvalidInputError,
    UnclearCommitError,
)
from outbox_core.events.transaction import ConflictPauses
from outbox_core.tasks.task import outbox_of
from outbox_core.workflows.body_tasks import BodyTasks
from outbox_core.workflows.eager import EagerLog
from outbox_core.workflows.transactions import step_writer, transacting
from outbox_core.workflows.unawaited import never_awaited, requiring_awaits

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.mongo.transactions import AsyncMongoTransaction
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.workflows.log import StepLog

_REMEDY = "await each write, call and asyncio task before the body returns"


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
