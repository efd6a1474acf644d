"""Let a worker store the tasks that follow an outcome as already claimed, so that they need no claim of their own."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from outbox_core.engine.model.work_kind import Startable, WorkKind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.effect import Effect, Holder, NewTask


@dataclass
class Start:
    """The claims with which one write stores its follow-on tasks."""

    holders: Mapping[str, Holder] = field(default_factory=dict)
    """The claim for each task that this worker will run itself, by task id."""
    claimed: Sequence[Effect] = ()
    """The effects that were stored as claimed. The writer sets this before it commits."""


Starting: TypeAlias = "Callable[[Sequence[Startable]], AbstractContextManager[Start]]"
"""Returns the context manager for a write. The claimed tasks start if it exits normally, and are released if not."""


def start_none(_tasks: Sequence[Startable]) -> AbstractContextManager[Start]:
    """Claim none of the tasks, so that they are stored for any worker to claim."""
    return nullcontext(Start())


def startable_calls(calls: Iterable[NewTask]) -> list[Startable]:
    """Return the calls that could start at once, because they have no due time, key or write to a chord."""
    due = [call for call in calls if not (call.due or call.key or call.unique or call.chord_write)]
    return [Startable(call.task_id, WorkKind(call.tenant_id, call.queue, call.bot_id), call.rank) for call in due]
