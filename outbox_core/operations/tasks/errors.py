"""Group failed and retrying tasks by their cause."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.workers import only_default_queue
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.matches import with_arguments
from outbox_core.operations.tasks.model import stored_task

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.store import Store
    from outbox_core.tasks.scan import ErrorCount, TaskScan


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorGroup:
    """The tasks with one `name` whose latest run raised the class `error` at the place `error_at`.

    `first_at` and `last_at` are the earliest and the latest of those failures. `example` is None if it has expired.
    """

    name: str
    error: str
    error_at: str
    failed: int
    retrying: int
    first_at: datetime
    last_at: datetime
    example: StoredTask | None

    @property
    def count(self) -> int:
        """The number of its tasks."""
        return self.failed + self.retrying


@dataclass(frozen=True, slots=True)
class ErrorGroups:
    """The largest groups at server time `now`, largest first. At least `more` others were left out."""

    groups: Sequence[ErrorGroup]
    more: int
    now: datetime


def error_groups(store: Store, scan: TaskScan, limit: int) -> ErrorGroups:
    """Count the tasks of a scan by cause, and read an example of each."""
    by_cause: dict[tuple[str, str, str], list[ErrorCount]] = defaultdict(list)
    for count in store.search.count_errors(scan) if scan.states else ():
        by_cause[count.name, count.error, count.error_at].append(count)
    causes = sorted(by_cause, key=lambda cause: (-sum(count.tasks for count in by_cause[cause]), cause))[:limit]
    examples = {
        cause: max(by_cause[cause], key=lambda count: (count.failed, count.last_at)).example for cause in causes
    }
    rows = [row.with_subscribed(scan.subscribed) for row in rows_by_id(store, examples.values())]
    default_queue = only_default_queue(store.workers) if rows else ""
    tasks = {
        row.effect_id: stored_task(row, scan.now, default_queue=default_queue) for row in with_arguments(store, rows)
    }
    groups = [_group(by_cause[cause], tasks.get(examples[cause])) for cause in causes]
    return ErrorGroups(groups, len(by_cause) - len(groups), scan.now)


def _group(counts: Sequence[ErrorCount], example: StoredTask | None) -> ErrorGroup:
    return ErrorGroup(
        name=counts[0].name,
        error=counts[0].error,
        error_at=counts[0].error_at,
        failed=sum(count.tasks for count in counts if count.failed),
        retrying=sum(count.tasks for count in counts if not count.failed),
        first_at=min(count.first_at for count in counts),
        last_at=max(count.last_at for count in counts),
        example=example,
    )
