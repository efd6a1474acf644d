"""End a run after its last fault: stop the bystanders, wait for the remaining work, and judge the history."""

from contextlib import suppress

from tests.chaos.bystanders.trickle import stop_schedules
from tests.oracle.bystander_checks import judge_bystanders

_REST_WITHIN_S = 60
"""For how long work may go on after the last fault. This is twice a lease."""


def end_and_judge(environment, bystander_threads):
    environment.begin_ending()
    while any(thread.is_alive() for thread in bystander_threads):
        environment.sleep(0.1)
    stop_schedules(environment)
    _await_rest(environment)
    findings = judge_bystanders(environment.history())
    findings.violations += [f"not done: {task['_id']} is {task['state']}" for task in _tasks_not_done(environment)]
    return findings


def _await_rest(environment):
    """Wait until all work has finished and is stored as done. The verdict reports any that is not."""

    def is_at_rest():
        return not environment.history().unfinished() and not _tasks_not_done(environment)

    with suppress(TimeoutError):
        environment.wait_until(is_at_rest, _REST_WITHIN_S, "all work finishes")


def _tasks_not_done(environment):
    """Leave out the subscriber that always crashes, and the tasks that may wait for a signal that was aborted."""
    names = [environment.tasks.crash.name, environment.tasks.approval.name]
    query = {"state": {"$ne": "done"}, "bot_id": {"$nin": names}}
    return list(environment.database["trigger_effects"].find(query, ["state"]))
