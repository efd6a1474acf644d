"""Let the steps of parallel asyncio branches end in the order of their positions, which is the same in every run.

A finished step returns at once, so `as_completed` and `asyncio.wait` would otherwise have another winner in a later
run.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from typing import TYPE_CHECKING, Any

from outbox_core.engine.workflows.steps import BRANCH
from outbox_core.tasks.steps.gate import WAITS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from outbox_core.engine.workflows.steps import StepKey, StepKind
    from outbox_core.tasks.steps.gate import RunGate
    from outbox_core.tasks.steps.table import StepTable

_GAP = 8
"""The iterations of the event loop between two endings, in which the code that awaits the first one sees it."""
_POLL_S = 0.001
_PATIENCE_S = 5
"""How long a run waits for a branch to reach an earlier step. The branch may sleep first, but it may also be gone."""


class Endings:
    """Lets one step end at a time. It uses callbacks, because an asyncio task would count as a branch of the run."""

    def __init__(self, gate: RunGate, table: StepTable) -> None:
        self._gate = gate
        self._table = table
        self._loop: asyncio.AbstractEventLoop | None = None
        self._working: set[StepKey] = set()
        self._ready: list[tuple[int, StepKey, asyncio.Future[None]]] = []
        """A heap of the steps that wait for their turn."""
        self._waits: list[asyncio.Future[None]] = []
        """The waits that are over. The position of a wait tells when it began, so it ends as late as it can."""
        self._position = 0
        """No step before this position is still to end."""
        self._is_scheduled = False
        self._patient_until = math.inf

    async def in_order(self, key: StepKey, kind: StepKind, step: Callable[[], Awaitable[Any]]) -> Any:
        """Await a step, and return its value or raise its error when its turn has come."""
        self._loop = self._loop or asyncio.get_running_loop()
        if self._loop is not asyncio.get_running_loop():
            return await step()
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
        if self._ready and self._is_first(self._ready[0][0], loop.time()):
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

    def _is_first(self, position: int, now: float) -> bool:
        """Return whether no earlier step is still being stored, or still to be reached by its branch."""
        table = self._table
        while self._position < position and not (self._gate.stopped or self._gate.is_closed):
            key = table.keys.get(self._position)
            if key in self._working:
                return False
            if key and table.path.must_meet(key) and table.steps[key].runner == BRANCH:
                self._patient_until = min(self._patient_until, now + _PATIENCE_S)
                if now < self._patient_until:
                    return False
            elif now < self._patient_until:
                self._patient_until = math.inf
            self._position += 1
        return True
