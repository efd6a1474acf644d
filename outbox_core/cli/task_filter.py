"""The filter options of `outbox tasks`."""

from __future__ import annotations

from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING

import click

from outbox_core.cli.options import parse_time, stacked
from outbox_core.common.ids import task_bot_id
from outbox_core.common.terminal import say
from outbox_core.tasks.display import similar_names
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from outbox_core.operations.tasks.query import TaskQuery
    from outbox_core.outbox import Outbox

tenant_option = click.option("--tenant", metavar="TENANT", help="Only this tenant's tasks.")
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
    click.option("--search", metavar="TEXT", help="Words in the arguments, such as 17 or order_id=17."),
    tenant_option,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskFilter:
    """A filter as given on the command line."""

    name: str | None
    state: str | None
    queue: str | None
    since: str | None
    search: str | None
    tenant: str | None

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
        )


def suggest_name(outbox: Outbox, name: str) -> None:
    """Name the tasks that may have been meant, unless this one is known."""
    if close := similar_names(task_bot_id(name), outbox.task_names()):
        say(f"no task is named {name!r}; did you mean {' or '.join(close)}?")
