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
from outbox_core.tasks.steps.body_tasks import BodyTasks
from outbox_core.tasks.steps.unawaited import never_awaited, requiring_awaits
from outbox_core.tasks.task import outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.transactions import AsyncTransaction, Transaction
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.steps.log import StepLog

_REMEDY = "await each write, call and asyncio task before the body returns"


async def transact_async(log: StepLog, step: StoredStep, body: Callable[[Any], object], client: object) -> StoredStep:
    """Commit the writes and calls of `body(session)` together with its step. Call `log.before_transaction` first.

    The body is called again after a conflict. Cancelling it aborts the transaction, but a commit that has begun
    finishes first, so that the run knows whether the step is stored.
    """
    with log.transacting(step) as (store, runtime), acting_for(store.tenant_id):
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


async def _call_body(log: StepLog, step: StoredStep, body: Callable[[Any], object], session: object) -> object:
    if not callable(body):
        raise InvalidInputError(f"step {step.label!r}: pass the body itself, not the result of a call")
    log.before_body(step)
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


async def _commit(log: StepLog, ended: StoredStep, transaction: AsyncTransaction) -> None:
    def write_step(opened: Transaction) -> None:
        log.step_writer(ended)(opened)

    try:
        await transaction.commit(write_step, committed=partial(log.note_committed, ended))
    except asyncio.CancelledError as cancellation:
        if isinstance(cancellation.__cause__, UnclearCommitError):  # The task must not go on as if it had aborted.
            raise cancellation.__cause__ from None
        raise
