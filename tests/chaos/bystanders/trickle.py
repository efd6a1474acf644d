"""The bystanders: a steady trickle of every kind of healthy work, in the faults' tenant and in another."""

from functools import partial

from tests.chaos.bystanders.calls import SCHEDULE_S, Caller, Request
from tests.oracle.bystander_checks import ALLOWED_DELAY_S

FAULTY_TENANT = "acme"
OTHER_TENANT = "bolt"

_TENANTS = (FAULTY_TENANT, OTHER_TENANT)
_SLOW_TASK_S = 60


def start_bystanders(environment):
    """Start threads that send until the run is ending, and return them."""
    senders = [partial(_send_rounds, environment, tenant) for tenant in _TENANTS]
    senders.append(partial(_send_slow_tasks, environment))
    return [environment.start_thread(sender) for sender in senders]


def stop_schedules(environment):
    """Remove the bystanders' schedules, once the last expected occurrence is overdue or has run."""
    deadline = environment.now() + SCHEDULE_S + ALLOWED_DELAY_S
    while environment.history().unfinished(fault="") and environment.now() < deadline:
        environment.sleep(0.5)
    for tenant in _TENANTS:
        caller = _caller(environment, tenant)
        caller.send(caller.unschedule())


def _caller(environment, tenant):
    return Caller(environment, f"bystander {tenant}", tenant)


def _send_rounds(environment, tenant):
    """A direct call or event follows one from a transaction at once, so that it could overtake it."""
    caller = _caller(environment, tenant)
    caller.send(caller.schedule())
    while not environment.is_ending():
        caller.send(caller.next_occurrence())
        caller.send(caller.plain())
        caller.commit(caller.ordered())
        caller.send(caller.ordered())
        caller.commit(caller.publish())
        caller.send(caller.publish())
        environment.sleep(environment.sizes.pace_s / 2)
        caller.send(caller.chain())
        caller.send(caller.unique())
        caller.commit(caller.debounced())
        environment.sleep(environment.sizes.pace_s / 2)


def _send_slow_tasks(environment):
    """Keep one process busy with a task that needs its lease to be renewed."""
    caller = Caller(environment, "bystander", OTHER_TENANT)
    next_at = environment.now()
    while not environment.is_ending():
        if environment.now() >= next_at:
            next_at += _SLOW_TASK_S
            call = caller.call("slow")
            caller.send(Request(environment.tasks.slow.si(call.label, _SLOW_TASK_S).apply_async, [call]))
        environment.sleep(1)
