"""Let a worker store the tasks that follow an outcome as already claimed, so that they need no claim of their own."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from outbox_core.engine.model.work_kind import WorkKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.effect import Effect, Holder, NewTask


class Startable(NamedTuple):
    """A task that is due once it is stored."""

    task_id: str
    work: WorkKind
    rank: int


@dataclass
class Start:
    """`holders` has the claims of some tasks, by their ids. The writer sets `claimed` before it commits."""

    holders: Mapping[str, Holder] = field(default_factory=dict)
    claimed: Sequence[Effect] = ()


Starting: TypeAlias = "Callable[[Sequence[Startable]], AbstractContextManager[Start]]"
"""Encloses a write. The claimed tasks start if the block ends without an error, and are released otherwise."""


def start_none(_tasks: Sequence[Startable]) -> AbstractContextManager[Start]:
    """Leave every task to the claims."""
    return nullcontext(Start())


def startable_calls(calls: Iterable[NewTask]) -> list[Startable]:
    """Return the calls that wait for nothing."""
    due = [call for call in calls if not (call.due or call.key or call.unique or call.chord_write)]
    return [Startable(call.task_id, WorkKind(call.tenant_id, call.queue, call.bot_id), call.rank) for call in due]
