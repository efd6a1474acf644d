"""Keep the steps of parallel asyncio branches in the order of earlier runs.

They end in the order of their positions. A finished step returns at once, so `as_completed` and `asyncio.wait` would
otherwise have another winner in a later run. A new step begins after the finished ones, because it may be one of them
under a new name.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.workflows.paths import place_of_step
from outbox_core.engine.workflows.steps import BRANCH
from outbox_core.workflows.gate import WAITS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from outbox_core.engine.workflows.steps import StepKey, StepKind, StoredStep
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.path_checks import PathChecks
    from outbox_core.workflows.table import StepTable

_GAP = 8
"""The iterations of the event loop between two endings, in which the code that awaits the first one sees it."""
_POLL_S = 0.005
_GRACE_S = 0.1
_MAX_POLLS = 100
"""How often in one run an ending waits for a branch to reach an earlier step. That branch may never come."""
_PATIENCE_S = 5
"""How long a new step waits for a branch to reach the next finished step."""


class BranchOrder:
    """Lets one step end at a time. It uses callbacks, because an asyncio task would count as a branch of the run."""

    def __init__(self, gate: RunGate, table: StepTable, checks: PathChecks) -> None:
        self._gate = gate
        self._table = table
        self._checks = checks
        self._loop: asyncio.AbstractEventLoop | None = None
        self._working: set[StepKey] = set()
        self._ready: list[tuple[int, StepKey, asyncio.Future[None]]] = []
        """A heap of the steps that wait for their turn."""
        self._waits: list[asyncio.Future[None]] = []
        """The waits that are over. The position of a wait tells when it began, so it ends as late as it can."""
        self._position = 0
        """No step before this position is still to end."""
        self._is_scheduled = False
        self._polls = 0
        self._beginning: list[asyncio.Task[Any] | None] = []
        """The branches whose new steps wait for the finished ones."""
        self._polling = asyncio.Lock()
        self._has_waited = False

    async def in_order(self, key: StepKey, kind: StepKind, step: Callable[[], Awaitable[Any]]) -> Any:
        """Await a step, and return its value or raise its error when its turn has come."""
        branch = self._table.numbers.branch(with_others=False)
        if branch.is_body and not branch.has_others:
            return await step()
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            return await step()
        if not branch.is_body and self._finished_step_before(key):
            await self._begin_last(self._loop, key)
        if kind not in WAITS and self._table.positions.get(key, math.inf) < self._position:
            self._table.path.has_lost_order = True
        if kind not in WAITS:
            self._working.add(key)
        try:
            value = await step()
        except Exception:
            await self._turn(self._loop, key)
            raise
        else:
            await self._turn(self._loop, key)
            return value
        finally:
            self._working.discard(key)

    def _finished_step_before(self, key: StepKey) -> StoredStep | None:
        """Return a finished step that the run has not met, if no run has reached the step `key`."""
        gate, path = self._gate, self._table.path
        if self._has_waited or (path.may_skip and not path.required) or gate.stopped or gate.refusal or gate.is_closed:
            return None
        with gate.lock:
            is_new = not (key in self._table.steps or path.may_repeat(place_of_step(*key)))
            return path.step_ahead(key) if is_new and self._checks.may_begin_new_step() else None

    async def _begin_last(self, loop: asyncio.AbstractEventLoop, key: StepKey) -> None:
        """Wait until the run has met the finished steps. Stop it if no branch is left that could meet them."""
        branch = asyncio.current_task()
        self._beginning.append(branch)
        try:
            async with self._polling:
                passed, deadline = -1, math.inf
                while (step := self._finished_step_before(key)) and loop.time() < deadline:
                    if passed != (passed := self._table.passed):
                        deadline = loop.time() + _PATIENCE_S
                    elif self._is_scheduled:  # A branch that waits for its turn may go on to that step.
                        deadline = max(deadline, loop.time() + _GRACE_S)
                    await asyncio.sleep(_POLL_S)
                if step is not None:
                    self._has_waited = True
                    branches = current_branches.get()
                    if branches is not None and not branches.has_others(*self._beginning):
                        with self._gate.lock:
                            self._checks.stop(Check.WORKFLOW_CHANGED, f"it reached {place_of_step(*key)}", step)
        finally:
            self._beginning.remove(branch)

    def _turn(self, loop: asyncio.AbstractEventLoop, key: StepKey) -> asyncio.Future[None]:
        turn: asyncio.Future[None] = loop.create_future()
        if key in self._working:
            self._working.remove(key)
            with self._gate.lock:  # An error is stored only if it is caught, so its position is reserved now.
                heapq.heappush(self._ready, (self._table.position_of(key), key, turn))
        else:
            self._waits.append(turn)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._end_next(loop, _GAP)
        return turn

    def _end_next(self, loop: asyncio.AbstractEventLoop, after: int) -> None:
        if after:
            loop.call_soon(self._end_next, loop, after - 1)
            return
        if self._ready and self._is_first(*self._ready[0][:2]):
            turn = heapq.heappop(self._ready)[2]
        elif self._waits:
            turn = self._waits.pop(0)
        else:
            loop.call_later(_POLL_S, self._end_next, loop, _GAP)
            return
        if not turn.cancelled():
            turn.set_result(None)
        self._is_scheduled = bool(self._ready or self._waits)
        if self._is_scheduled:
            self._end_next(loop, _GAP)

    def _is_first(self, position: int, own: StepKey) -> bool:
        """Return whether no earlier step is still being stored, or still to be reached by its branch."""
        table = self._table
        while self._position < position and not (self._gate.stopped or self._gate.is_closed):
            key = table.keys.get(self._position)
            if key in self._working:
                return False
            if key and table.path.must_meet(key) and table.steps[key].runner == BRANCH:
                if table.path.may_repeat(place_of_step(*own)):  # It first ended sooner, and may hold a semaphore.
                    return True
                self._polls += 1
                if self._polls <= _MAX_POLLS:
                    return False
            self._position += 1
        return True
