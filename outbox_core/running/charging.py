"""Give a stored call the keys and costs that it lacks under its task's limits.

A call lacks them if its sender did not have the task's code or its final arguments, or had an earlier version of the
task. It is claimed without a permit, gets them in a pool process instead of running, and then waits for its limits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.limits.charges import Charge, charge_for
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.claimed import to_limits
from outbox_core.tasks.limited import book_cost
from outbox_core.tasks.sending.limits import charge_of, charges_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.model.flow import Flow
    from outbox_core.engine.model.outcomes import Rerouted
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.task import DurableTask


def completed_charges(flow: Flow, stored: Charges, request: Mapping[str, Any]) -> Charges:
    """Add what a call's charges lack. Raises InvalidInputError.

    What only another version of the task needs is kept, so that two workers do not pass the call back and forth.
    """
    charges = {charge.limit: charge for charge in stored}
    for use in flow.uses:
        if use.is_lacking(stored):
            new = charge_of(use, request["args"], request["kwargs"])
            old = charge_for(stored, new.limit)
            charges[new.limit] = Charge(new.limit, new.key or old.key, old.cost if new.cost is None else new.cost)
    return tuple(charges.values())


def charge_newer_arguments(task: DurableTask, run: ClaimedTask, arguments: Mapping[str, Any]) -> Rerouted | None:
    """Pay for a run that takes a newer debounced call's arguments. If their keys differ, it must wait for those."""
    flow = task.outbox_flow
    try:
        charges = charges_of(flow, arguments["args"], arguments["kwargs"])
    except InvalidInputError:  # The newer call's own run reports it.
        return None
    if any(charge.key != charge_for(run.effect.charges, charge.limit).key for charge in charges):
        return to_limits(run.runtime, flow, run.effect, charges)
    for quota in flow.quotas(run.effect.name):
        if (cost := charge_for(charges, quota.key).cost) is not None and not flow.batch:
            book_cost(task, quota, [run.job], cost)
    return None
