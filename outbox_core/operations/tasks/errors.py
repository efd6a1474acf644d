"""Group failed and retrying tasks by their cause."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.store.workers import only_default_queue
from outbox_core.operations.tasks.lookup import rows_by_id, with_arguments
from outbox_core.operations.tasks.model import stored_task
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.scan import LATEST_ERRORS

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.operations.tasks.model import StoredTask
    from outbox_core.tasks.scan import ErrorCount, TaskScan


_SHOWN_MESSAGES = 5
_WORD_WITH_DIGIT = re.compile(r"\b[^\W\d]*\d\w*")


@dataclass(frozen=True, slots=True)
class ErrorMessage:
    """An error without secrets, how many tasks have it, and one of them."""

    error: str
    tasks: int
    effect_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorGroup:
    """The tasks with one `name` whose latest run raised the class `error` at the place `error_at`.

    `first_at` and `last_at` are the earliest and the latest of those failures. `example` is None if it has expired.
    `messages` has up to five different errors of 1,000 recent tasks.
    """

    name: str
    error: str
    error_at: str
    failed: int
    retrying: int
    first_at: datetime
    last_at: datetime
    example: StoredTask | None
    messages: Sequence[ErrorMessage] = ()

    @property
    def with_other_messages(self) -> int:
        """The number of its tasks that `messages` does not count."""
        return max(self.count - sum(message.tasks for message in self.messages), 0)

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
    for count in store.part(MongoSearch).count_errors(scan) if scan.states else ():
        by_cause[count.name, count.error, count.error_at].append(count)
    causes = sorted(by_cause, key=lambda cause: (-sum(count.tasks for count in by_cause[cause]), cause))[:limit]
    examples = {
        cause: max(by_cause[cause], key=lambda count: (count.failed, count.last_at)).latest[0] for cause in causes
    }
    messages = {cause: _different_messages(store, by_cause[cause]) for cause in causes}
    shown = {*examples.values(), *(effect_id for counts in messages.values() for effect_id in counts)}
    rows = [row.with_subscribed(scan.subscribed) for row in rows_by_id(store, shown)]
    default_queue = only_default_queue(store.workers) if rows else ""
    tasks = {
        row.effect_id: stored_task(row, scan.now, default_queue=default_queue) for row in with_arguments(store, rows)
    }
    groups = []
    for cause in causes:
        found = [ErrorMessage(tasks[one].error, count, one) for one, count in messages[cause].items() if one in tasks]
        groups.append(_group(by_cause[cause], tasks.get(examples[cause]), found))
    return ErrorGroups(groups, len(by_cause) - len(groups), scan.now)


def _different_messages(store: Store, counts: Sequence[ErrorCount]) -> dict[str, int]:
    """Return the number of tasks with each of the messages to show, by the effect id of the latest one.

    Messages that differ only in ids or numbers come last, so that they cannot hide one with other words.
    """
    by_message: dict[str, list[str]] = defaultdict(list)
    latest = [one for count in sorted(counts, key=lambda count: count.last_at, reverse=True) for one in count.latest]
    for effect_id, message in store.part(MongoSearch).last_errors(latest[:LATEST_ERRORS]):
        by_message[message].append(effect_id)
    wordings: Counter[str] = Counter()
    ranks = {}
    for message in sorted(by_message, key=lambda one: -len(by_message[one])):
        wording = _WORD_WITH_DIGIT.sub("", message)
        ranks[message] = wordings[wording]
        wordings[wording] += 1
    chosen = sorted(ranks, key=ranks.__getitem__)[:_SHOWN_MESSAGES]
    return {by_message[message][0]: len(by_message[message]) for message in chosen}


def _group(counts: Sequence[ErrorCount], example: StoredTask | None, messages: Sequence[ErrorMessage]) -> ErrorGroup:
    return ErrorGroup(
        name=counts[0].name,
        error=counts[0].error,
        error_at=counts[0].error_at,
        failed=sum(count.tasks for count in counts if count.failed),
        retrying=sum(count.tasks for count in counts if not count.failed),
        first_at=min(count.first_at for count in counts),
        last_at=max(count.last_at for count in counts),
        example=example,
        messages=messages,
    )
