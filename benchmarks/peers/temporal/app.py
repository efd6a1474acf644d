"""The workflow and the activity of Temporal."""

from __future__ import annotations

from datetime import timedelta

from temporalio import activity, workflow

with workflow.unsafe.imports_passed_through():
    from benchmarks.ledger import count
    from benchmarks.peers.inside import STEPS

QUEUE = "bench"

_TIMEOUT = timedelta(seconds=10)
"""Temporal retries an activity that reached no worker only after this time."""


@activity.defn
async def step(number: int, index: int) -> int:
    """The last step counts the job, because a workflow's own code can be replayed."""
    if index == STEPS - 1:
        count(number)
    return index


@workflow.defn
class Steps:
    """A workflow of no-op steps."""

    @workflow.run
    async def run(self, number: int, local: bool) -> None:  # noqa: FBT001 - Temporal passes arguments by position
        """Run the steps in sequence."""
        execute = workflow.execute_local_activity if local else workflow.execute_activity
        for index in range(STEPS):
            await execute(step, args=(number, index), start_to_close_timeout=_TIMEOUT)
