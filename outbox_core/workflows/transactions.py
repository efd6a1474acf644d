"""`step.transaction`: commit a body's writes together with its step. An eager call commits them without a step."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.engine.run.running import contended, current_tenant
from outbox_core.engine.workflows.steps import RevokedError
from outbox_core.errors import ClaimLostError, TransientError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.task import outbox_of
from outbox_core.workflows.eager import EagerLog
from outbox_core.workflows.unawaited import call_synchronous_body, require_synchronous_body
from outbox_core.workflows.writer import LARGE_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.runtime import TaskRuntime
    from outbox_core.workflows.log import StepLog

_logger = logging.getLogger("outbox.run")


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
