"""Keep a backlog of paused or unknown tasks from being claimed call by call.

Once a claim has met such a call, later claims skip its task, while its calls are set aside in bulk. Those of an unknown
task move to a stored queue of its own, where the workers that have the task claim them as usual.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.flow import limited_bot
from outbox_core.effects.pauses import Scope, Unrunnable
from outbox_core.tasks.running.claimed import drop_reason, is_paused
from outbox_core.worker import timings

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.effects.model import Claim
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.stores.mongo.finding import WorkFinder

_CALLS_PER_WRITE = 500
_SAMPLE = 50


class UnrunnableTasks:
    """`skipped` are the calls that remain to be set aside. Only the thread that claims uses it."""

    def __init__(self, store: Store, finder: WorkFinder, runtime: Runtime) -> None:
        self._store = store
        self._finder = finder
        self._runtime = runtime
        self._write_at = 0.0
        self._unknown_queues: set[str] = set()
        self.skipped: dict[Unrunnable, None] = {}

    def note(self, claim: Claim, pauses: Mapping[str, frozenset[Scope]]) -> None:
        """Find the paused and unknown tasks of a claim."""
        for effect in claim.effects:
            if effect.call is None:
                continue
            handler = self._runtime.tasks.get(effect.bot_id)
            pause = next(
                (one for one in pauses.get(effect.tenant_id, ()) if is_paused(effect, handler, frozenset([one]))), None
            )
            if pause is None and (handler or drop_reason(effect, claim.claimed_at)):
                continue
            if pause is None and limited_bot(effect.queue):
                self._runtime.controls.note_unknown(effect.queue, claim.claimed_at)
                self._unknown_queues.add(effect.queue)
            elif claim.more or limited_bot(effect.queue):
                self.skipped[Unrunnable(effect.queue, effect.bot_id, pause)] = None

    def claim_size(self, queue: str, wanted: int) -> int:
        """Return how many effects to claim. The occasional claim of an unknown task's calls needs no process."""
        if queue not in self._unknown_queues:
            return wanted
        if self._runtime.controls.is_unknown(queue):
            return 0
        self._unknown_queues.remove(queue)
        return max(wanted, _SAMPLE)

    def set_some_aside(self) -> None:
        """Make one write, if it is time. After an error, the task is skipped only once a claim meets it again."""
        clock = self._runtime.clock
        started_at = clock.monotonic()
        if not self.skipped or started_at < self._write_at:
            return
        calls = next(iter(self.skipped))
        del self.skipped[calls]
        in_force = {None, *(pause.scope for pause in self._store.pauses.all())}
        self.skipped = {one: None for one in self.skipped if one.pause in in_force}
        if calls.pause in in_force and self._finder.set_aside(calls, _CALLS_PER_WRITE):
            self.skipped[calls] = None
        self._write_at = started_at + max(
            timings.IDLE_CHECK_S, timings.SET_ASIDE_COST * (clock.monotonic() - started_at)
        )
