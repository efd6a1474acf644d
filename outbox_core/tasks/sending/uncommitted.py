"""Remember the caller's own calls that are not stored yet.

Those that its transaction has not committed are remembered in order to find them, and not to wait for them. Those that
an enclosing `batch` or `async with using` block has not written are remembered so that a revocation can reach them.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from outbox_core.common.ids import task_key
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping, Sequence

_MAX_IDS = 1_000

_Work = TypeVar("_Work")


class _Calls(threading.local):
    """The ids of the thread's latest calls in transactions, each with a check that it is still uncommitted."""

    def __init__(self) -> None:
        self.checks: OrderedDict[str, Callable[[], bool]] = OrderedDict()


_calls = _Calls()

_tenants: deque[str] = deque(maxlen=_MAX_IDS)
"""The tenants of the process's latest calls in transactions. Awaited calls are made in other threads."""


class _Expecting(NamedTuple):
    tenant_id: str
    task_id: str
    expected_id: str
    is_uncommitted: Callable[[], bool]


_expecting: ContextVar[deque[_Expecting] | None] = ContextVar("outbox_expecting", default=None)


def expecting_calls() -> deque[_Expecting]:
    """Return the latest unique calls of this thread or coroutine. The threads that it awaits from now on share them."""
    calls = _expecting.get()
    if calls is None:
        calls = deque(maxlen=_MAX_IDS)
        _expecting.set(calls)
    return calls


class MadeCall(NamedTuple):
    """What is remembered of a call that may not be stored yet."""

    tenant_id: str
    ids: Sequence[str]
    """Its own id, and then those of the later tasks of its canvas."""
    name: str = ""
    queue: str = ""
    is_uncommitted: Callable[[], bool] = bool

    @classmethod
    def of(cls, task: NewTask, is_uncommitted: Callable[[], bool] = bool) -> MadeCall:
        """Describe a call without its arguments."""
        place = task.chord_write.place if isinstance(task.chord_write, ChordStarted) else task.place
        ids = (task.task_id, *(place.later if place else ()))
        return cls(task.tenant_id, ids, task.bot_id, task.queue, is_uncommitted)


_recent: ContextVar[deque[MadeCall] | None] = ContextVar("outbox_recent_calls", default=None)


def recent_calls() -> deque[MadeCall]:
    """Like `expecting_calls`, for all calls in transactions or in PostgreSQL."""
    calls = _recent.get()
    if calls is None:
        calls = deque(maxlen=_MAX_IDS)
        _recent.set(calls)
    return calls


def recent_tenants() -> list[str]:
    """Return the tenants in which this process may have uncommitted calls, the latest first."""
    return list(dict.fromkeys(reversed(_tenants.copy())))


def own_uncommitted(task_ids: Container[str]) -> set[str]:
    """Return those of the ids whose calls the caller's own transaction has stored and not committed."""
    return {call.ids[0] for call in recent_calls().copy() if call.ids[0] in task_ids and call.is_uncommitted()}


def calls_known_as(task_ids: Container[str], tenant_id: str | None) -> list[str]:
    """Return the own ids of the caller's uncommitted unique calls whose results have one of these ids."""
    calls = [call for call in expecting_calls().copy() if call.expected_id in task_ids]
    return [call.task_id for call in calls if tenant_id in {None, call.tenant_id} and call.is_uncommitted()]


def note_uncommitted(
    tasks: Sequence[NewTask],
    is_uncommitted: Callable[[], bool],
    expected: Mapping[str, str] | None = None,
    *,
    is_open: Callable[[], bool] | None = None,
) -> None:
    """Remember calls, and the tasks that follow them. The check must not keep a session alive.

    `expected` has the ids of the tasks into which unique calls are likely to be merged. `is_open` is needed if
    `is_uncommitted` stays true after a rollback.
    """
    checks = _calls.checks
    for task in tasks[-_MAX_IDS:]:
        _tenants.append(task.tenant_id)
        if expected and task.task_id in expected:
            expecting_calls().append(_Expecting(task.tenant_id, task.task_id, expected[task.task_id], is_uncommitted))
        call = MadeCall.of(task, is_open or is_uncommitted)
        recent_calls().append(call)
        for task_id in call.ids:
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


class UnwrittenCalls:
    """The calls that one block may still hold, and the keys of those that have been revoked since."""

    def __init__(self) -> None:
        self._tenants_by_id: dict[str, set[str]] = {}
        self.revoked: set[str] = set()

    def add(self, call: NewTask) -> None:
        """Note a call."""
        self._tenants_by_id.setdefault(call.task_id, set()).add(call.tenant_id)

    def tenants(self, task_id: str) -> tuple[str, ...]:
        """Return the tenants that have a call with this id."""
        return tuple(self._tenants_by_id.get(task_id, ()))

    def revoke(self, task_id: str, tenant_id: str | None) -> None:
        """Note a revocation in one tenant or in all."""
        owners = self.tenants(task_id)
        self.revoked.update(task_key(owner, task_id) for owner in owners if tenant_id in {None, owner})

    def take(self, work: Sequence[_Work]) -> list[_Work | NewTask]:
        """Return work that is about to be written. A revoked call is marked, and is not merged with others."""
        self._tenants_by_id = {}
        return [self._marked(one) if self.revoked and isinstance(one, NewTask) else one for one in work]

    def _marked(self, call: NewTask) -> NewTask:
        is_revoked = task_key(call.tenant_id, call.task_id) in self.revoked
        return replace(call, revoked=True, unique=None) if is_revoked else call


enclosing_blocks: ContextVar[tuple[UnwrittenCalls, ...]] = ContextVar("outbox_unwritten", default=())


def note_calls(work: Iterable[object]) -> None:
    """Tell the enclosing blocks of new calls."""
    for block in enclosing_blocks.get():
        for call in work:
            if isinstance(call, NewTask):
                block.add(call)


def unwritten_tenants(task_id: str) -> set[str]:
    """Return the tenants for which the enclosing blocks hold a call with this id."""
    return {tenant_id for block in enclosing_blocks.get() for tenant_id in block.tenants(task_id)}


def revoke_unwritten(task_ids: Iterable[str], tenant_id: str | None) -> None:
    """Tell the enclosing blocks of a revocation."""
    for block in enclosing_blocks.get():
        for task_id in task_ids:
            block.revoke(task_id, tenant_id)
