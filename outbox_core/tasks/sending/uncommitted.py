"""Refuse to wait for the result of a call that this thread's own transaction has not committed."""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from typing import TYPE_CHECKING

from outbox_core.effects.chords import ChordStarted
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from outbox_core.effects.model import NewTask

_MAX_IDS = 1_000


class _Calls(threading.local):
    """The ids of the thread's latest calls in transactions, each with a check that it is still uncommitted."""

    def __init__(self) -> None:
        self.checks: OrderedDict[str, Callable[[], bool]] = OrderedDict()


_calls = _Calls()

_tenants: deque[str] = deque(maxlen=_MAX_IDS)
"""The tenants of the process's latest calls in transactions. Awaited calls are made in other threads."""


def recent_tenants() -> list[str]:
    """Return the tenants in which this process may have uncommitted calls, the latest first."""
    return list(dict.fromkeys(reversed(_tenants.copy())))


def note_uncommitted(tasks: Sequence[NewTask], is_uncommitted: Callable[[], bool]) -> None:
    """Remember calls, and the tasks that follow them. The check must not keep a session alive."""
    checks = _calls.checks
    for task in tasks[-_MAX_IDS:]:
        _tenants.append(task.tenant_id)
        place = task.chord_write.place if isinstance(task.chord_write, ChordStarted) else task.place
        for task_id in (task.task_id, *(place.later if place else ())):
            checks[task_id] = is_uncommitted
    while len(checks) > _MAX_IDS:
        checks.popitem(last=False)


def require_committed(task_ids: Iterable[str], is_ready: Callable[[], bool]) -> None:
    """Raise InvalidInputError if waiting for these results would never end."""
    checks = {check: task_id for task_id in task_ids if (check := _calls.checks.get(task_id))}
    for check, task_id in checks.items():
        if check() and not is_ready():
            raise InvalidInputError(
                f"task {task_id} cannot start before the transaction that called it commits; wait for its result "
                "after the commit, or call it inside `with outbox.outside_transaction():`"
            )
