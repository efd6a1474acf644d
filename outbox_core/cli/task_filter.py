"""The filter options of `outbox tasks`."""

from __future__ import annotations

from dataclasses import asdict, astuple, dataclass
from typing import TYPE_CHECKING

import click

from outbox_core.cli.options import parse_time, stacked
from outbox_core.common.terminal import say
from outbox_core.operations.tasks.names import unknown_terms
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from outbox_core.operations.tasks.query import TaskQuery
    from outbox_core.outbox import Outbox

tenant_option = click.option("--tenant", metavar="TENANT", help="Only this tenant's tasks.")
error_options = stacked(
    click.option("--error", metavar="CLASS", help="The exception of a failed or retrying task, such as KeyError."),
    click.option("--error-at", metavar="FILE:LINE", help="Where it was raised, as `outbox tasks errors` shows it."),
)
filter_options = stacked(
    click.option("--name", metavar="NAME", help="The task's name."),
    click.option(
        "--state",
        type=click.Choice([state.value for state in TaskState]),
        metavar="STATE",
        help=f"One of {', '.join(TaskState)}.",
    ),
    click.option("--queue", metavar="QUEUE", help="The queue's name."),
    click.option("--since", metavar="TIME", help="Called, run or changed since: ISO 8601, or an age such as 2h."),
    click.option("--search", metavar="TEXT", help="A task id, or words in the arguments such as order_id=17."),
    error_options,
    tenant_option,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskFilter:
    """A filter as given on the command line."""

    name: str | None = None
    state: str | None = None
    queue: str | None = None
    since: str | None = None
    search: str | None = None
    error: str | None = None
    error_at: str | None = None
    tenant: str | None = None

    @property
    def given(self) -> bool:
        """Whether any option was given."""
        return any(value is not None for value in astuple(self))

    def query(self, outbox: Outbox, *task_ids: str) -> TaskQuery:
        """Return the matching tasks."""
        since = parse_time("--since", self.since, outbox.store.maintenance.now())
        return outbox.find_tasks(
            *task_ids,
            tenant=self.tenant,
            name=self.name,
            state=self.state,
            queue=self.queue,
            since=since,
            search=self.search,
            error=self.error,
            error_at=self.error_at,
        )

    def report_unknown(self, outbox: Outbox) -> None:
        """Say which terms match nothing that is known, and what may have been meant."""
        for problem in unknown_terms(outbox.store, asdict(self)):
            say(problem)
