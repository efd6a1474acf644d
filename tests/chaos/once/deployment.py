"""The workers of a chaos run for `run_once`, and the faults that interrupt their tasks in a chosen phase."""

import os
import signal
import threading
import time
from functools import partial

from tests.acceptance.stack import children
from tests.chaos.once.history import History, Phase
from tests.chaos.plan import worker_lanes
from tests.chaos.world import Deployment, Seat, World, now

_POOL = 4
_FINDS_A_RUN_WITHIN_S = 60
_HEAD_START_S = 1.0
_KILLED_IN = (Phase.IN_FUNCTION, Phase.UNCOMMITTED, Phase.COMMITTED, Phase.RETURNING)
_FROZEN_IN = {
    "freeze-before": (Phase.STARTED,),
    "freeze-inside": (Phase.IN_FUNCTION, Phase.UNCOMMITTED),
    "freeze-after": (Phase.COMMITTED,),
}


class OnceDeployment(Deployment):
    def __init__(self, stack, workers):
        seats = [Seat(name, partial(self._worker, name), " ready.") for name in worker_lanes(workers)]
        super().__init__(stack, seats)
        self.history = History(stack.folder)
        self._freezing = threading.Semaphore(workers - 1)

    def _worker(self, name, _shift_s):
        options = ["--concurrency", str(_POOL), "-n", f"{name}@chaos"]
        options += ["--without-gossip", "--without-mingle", "--loglevel=INFO"]
        return self.stack.celery("worker", *options, name="worker")

    def inject(self, fault):
        """Carry out a fault, and return the last entry of the run that it interrupted."""
        seat = self.seats[fault.lane]
        phases = _FROZEN_IN.get(fault.kind, _KILLED_IN)
        phase = phases[int(fault.draw * len(phases))]
        with seat.lock:
            if fault.kind in _FROZEN_IN:
                return self._freeze(seat, phase, fault.lasts)
            entry = self._pause_in(seat, phase)
            if fault.kind == "kill-child":
                os.kill(entry.pid, signal.SIGKILL)
            else:
                seat.alive.kill()
                self.stack.forget(seat.alive)
                time.sleep(fault.lasts.total_seconds())
                self.take(seat)
            return entry

    def _freeze(self, seat, phase, lasts):
        """The pool continues first, because the main process would end the runs that have lost their leases."""
        with self._freezing:
            entry = self._pause_in(seat, phase)
            main = World.pause([seat.alive.pid])
            pool = World.pause(children(seat.alive))
            time.sleep(lasts.total_seconds())
            World.wake(pool)
            time.sleep(_HEAD_START_S)
            World.wake(main)
        return entry

    def _pause_in(self, seat, phase):
        """Stop a pool process that has just entered a phase, and return its entry."""
        since = now()
        while now() < since + _FINDS_A_RUN_WITHIN_S:
            for pid in children(seat.alive):
                entry = self.history.latest(pid)
                if entry and entry.phase == phase and entry.at > since:
                    World.pause([pid])
                    if self.history.latest(pid) == entry:
                        return entry
                    World.wake([pid])
            time.sleep(0.02)
        raise AssertionError(f"no run of {seat.name} reached the phase {phase}")
