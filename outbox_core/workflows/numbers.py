"""Number the uses of a step's name, unless another run could meet them in another order."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.run.event_loop import current_body, in_event_loop
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Container


class Branch(NamedTuple):
    """The asyncio task or thread that has reached a step. `has_others` is known only for asyncio tasks."""

    runner: object
    is_body: bool
    has_others: bool


class _Use(NamedTuple):
    """`branch` is the asyncio task or the thread that used a name, and `beside` are the asyncio tasks of that time."""

    number: int
    branch: object
    beside: Container[object]


class StepNumbers:
    """Uses are in a fixed order if they are in one branch, or if one branch began after the other's use."""

    def __init__(self) -> None:
        self._body = current_body.get() or threading.current_thread()
        self._uses: dict[str, _Use] = {}

    def branch(self, *, with_others: bool) -> Branch:
        """Describe the current branch. Looking for the others takes time in proportion to their number."""
        task = asyncio.current_task() if in_event_loop() else None
        runner = task or threading.current_thread()
        is_body = self._is_body(runner)
        branches = current_branches.get() if task and (with_others or is_body) else None
        return Branch(runner, is_body, branches is not None and branches.has_others())

    def body(self) -> Branch | None:
        """Describe the current branch if it is the body, without looking for others."""
        runner = (asyncio.current_task() if in_event_loop() else None) or threading.current_thread()
        return Branch(runner, is_body=True, has_others=False) if self._is_body(runner) else None

    def _is_body(self, runner: object) -> bool:
        """A resumed run has its steps before the asyncio task of its body exists."""
        return runner is current_body.get() or runner is self._body

    def count(self, name: str) -> int:
        """Return how often a name has been used."""
        return self._uses[name].number if name in self._uses else 0

    def take(self, name: str) -> int:
        """Return the number of this use. Raises InvalidInputError."""
        task = asyncio.current_task() if in_event_loop() else None
        branch = task or threading.current_thread()
        last = self._uses.get(name)
        if last is not None and not self._follows(branch, last):
            raise InvalidInputError(
                f"step {name!r} is used in other threads, or by branches that run at the same time, so their results "
                "could be swapped; put the item's id in the name"
            )
        beside = asyncio.all_tasks() if task and not self._is_body(task) else ()
        self._uses[name] = _Use(1 if last is None else last.number + 1, branch, beside)
        return self._uses[name].number

    def _follows(self, branch: Any, last: _Use) -> bool:
        if not isinstance(branch, asyncio.Task):
            return branch is last.branch is self._body  # A pool gives an item to whichever thread is free.
        if branch is last.branch or self._is_body(last.branch):
            return True
        has_ended = isinstance(last.branch, asyncio.Task) and last.branch.done()
        return has_ended and (self._is_body(branch) or branch not in last.beside)
