"""What a store needs to find tasks by state, time, name, queue and arguments."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.tasks.states import TaskState


class TaskPosition(NamedTuple):
    """A task's place in a scan. Without an `effect_id`, it is past every task that last changed `at` that time."""

    at: datetime
    effect_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskScan:
    """Tasks in the order of their last change, from `since` to `until` inclusive, that follow the position `after`.

    `queues` may contain "" for the default queue. Each of `patterns` must match the stored call, ignoring case. With
    `delayed`, only tasks that are not due match. The outbox's own tasks match only by name, or if they have failed.
    """

    now: datetime
    states: tuple[TaskState, ...]
    since: datetime | None = None
    until: datetime | None = None
    after: TaskPosition | None = None
    oldest_first: bool = False
    tenant_id: str | None = None
    name: str | None = None
    queues: tuple[str, ...] = ()
    patterns: tuple[str, ...] = ()
    called_before: datetime | None = None
    delayed: bool = False


class Stretch(NamedTuple):
    """The first `size` tasks of a scan, before its filters. `last` is the time of the last one, or None at the end."""

    size: int
    last: datetime | None
