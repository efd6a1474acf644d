"""Decide whether a workflow makes a call, event or signal outside its steps. `sent.py` has the records."""

from __future__ import annotations

import math
import sys
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.system import retry_transient
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.workflows.paths import place_of_step
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.tasks.current import current_step
from outbox_core.workflows.sent import digest_of

if TYPE_CHECKING:
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.sending.outgoing import Outgoing
    from outbox_core.workflows.log import StepLog


def send_once(log: StepLog, call: Outgoing[Any]) -> Any:
    """Make a call, event or signal, unless an earlier run has made it or the next run will."""
    gate, sent = log.gate, log.sent
    if running := current_step.get():
        return _send_in_step(log, call, running[1]) if running[1].key in sent.taking_over else call.send()
    digest = digest_of(call)
    if sent.has_records and (recorded := sent.take(call.what, digest, elsewhere_after=_passed_position(log))):
        return sent.restore(call, recorded)
    if gate.refusal is not None:
        raise gate.refusal
    if gate.stopped is not None:
        return call.restore(None) if is_pausing(log) else call.send()
    wait = log.table.path.expected
    if wait and not (wait.follows_no_call or log.writer.has_progressed):
        return sent.assume_made(call)
    with gate.lock:
        if log.retries.cancelled:
            log.retries.note_timeout()
    # An error that no step has raised need not have occurred in an earlier run, and nor need its handler's calls.
    error = sys.exception()
    is_in_new_handler = error is not None and not log.failures.step_that_raised(error)
    is_repeated = sent.has_other(call.what)
    if (is_repeated or not is_in_new_handler) and not sent.has_raised(call.what, digest):
        _check_new_call(log, call.what, digest, is_repeated=is_repeated)
    # The write blocks an event loop, so there it is made only if the call may depend on the time of such a wait.
    if log.writer.taken and (log.table.has_given_time or not in_event_loop()):
        log.writer.store_taken()
    return sent.make(call, digest)


def is_pausing(log: StepLog) -> bool:
    """Return whether the run is ending early, and a later one will come to the same code.

    A `finally` block then runs too soon. A cancelled task has no later run.
    """
    gate, run = log.gate, log.run
    if gate.stopped is not None and gate.is_revoked is None:
        read = partial(run.store.effects.relatives, [run.effect.task_id])
        gate.is_revoked = any(task.is_revoked for task in retry_transient(run.runtime.clock, math.inf, read))
    return gate.stopped is not None and not gate.is_revoked


def _passed_position(log: StepLog) -> float:
    """Return the position up to which the run has left the places of earlier runs' calls behind."""
    path = log.table.path
    if path.expected is not None or path.step_ahead() is not None:
        return -1
    if log.table.workflow.changes_accepted:  # A step that was added since then may precede any of those calls.
        return -1 if path.exemption.met else path.last_reached
    if path.has_arrived or log.writer.has_progressed:
        return math.inf
    return path.last_reached if path.is_at_end() else -1


def _send_in_step(log: StepLog, call: Outgoing[Any], step: StoredStep) -> Any:
    """Make a call from a new step, unless a release has moved a recorded call into that step."""
    sent = log.sent
    digest = digest_of(call)
    may_skip = step.kind is StepKind.RUN and not call.is_in_transaction()  # A transaction has other writes too.
    if may_skip and (recorded := sent.take_for_step(call.what, digest, step.label)):
        return sent.restore(call, recorded)
    if sent.was_refused and sent.has_other(call.what):
        _check_new_call(log, call.what, digest, is_repeated=True)
    wait = log.table.path.expected
    if sent.only_sends(step.key) and wait and not wait.beside_branches:
        log.path_checks.leave_path(place_of_step(*step.key))
    return call.send()


def _check_new_call(log: StepLog, what: str, digest: str, *, is_repeated: bool) -> None:
    """Hold or fail the task if a call without a record may repeat work, or may come from beyond the open wait.

    The call `is_repeated` if an earlier run has made one of its kind at this place.
    """
    check = Check.CALL_OUTSIDE_STEP
    table, checks, findings = log.table, log.path_checks, log.findings
    if findings.allows(check) or (table.path.is_free and table.path.step_ahead() is None):
        return
    with log.gate.lock:
        if is_repeated:
            log.sent.note_refused(what, digest)
            checks.leave_path(f"{what} outside a step", check)
            findings.fail(check, f"an earlier run made {what} outside a step with other arguments or in a transaction")
        checks.check_new(f"{what} outside a step", check)
