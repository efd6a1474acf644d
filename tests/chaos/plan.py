"""What is thrown and when, from a seed alone, so that a seed throws the same again."""

from __future__ import annotations

import random
from dataclasses import dataclass
from datetime import timedelta

WORKERS = 2
"""The default number of workers, and the least."""

BEATS = 2
MOST_SHIFT_S = 240
"""Two clocks then differ by eight minutes at most."""


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault: whom it may strike, and how long it lasts, least and most.

    `leases` counts its length in leases instead of seconds.
    """

    name: str
    lanes: tuple[str, ...]
    least_s: float
    most_s: float
    leases: bool = False


def worker_lanes(workers: int) -> tuple[str, ...]:
    return tuple(f"worker-{number}" for number in range(workers))


EACH_WORKER = ("worker",)
"""Stands for the lanes of all workers of a run."""

VISITOR = "visitor"
"""An additional worker, which runs only during its fault."""

BEAT_LANES = tuple(f"beat-{number}" for number in range(BEATS))
WATCHER = "watcher"
BROKER = ("broker",)
DATABASE = ("database",)

KINDS = (
    Kind("kill-worker", EACH_WORKER, 0.2, 2.0),
    Kind("kill-main", EACH_WORKER, 0.2, 2.0),
    Kind("kill-child", EACH_WORKER, 0.2, 0.5),
    Kind("pause-worker", EACH_WORKER, 1.2, 1.5, leases=True),
    Kind("pause-child", EACH_WORKER, 1.2, 1.5, leases=True),
    Kind("shift-worker", EACH_WORKER, 0.2, 1.0),
    Kind("stop-worker", EACH_WORKER, 0.2, 2.0),
    Kind("join-and-leave", (VISITOR,), 1.0, 15.0),
    Kind("partition-worker", ("network",), 0.3, 1.8, leases=True),
    Kind("kill-beat", BEAT_LANES, 0.5, 3.0),
    Kind("shift-beat", BEAT_LANES, 0.2, 1.0),
    Kind("kill-producer", ("producer",), 0.2, 1.0),
    Kind("kill-watcher", (WATCHER,), 0.2, 2.0),
    Kind("pause-watcher", (WATCHER,), 7.0, 9.0),
    Kind("kill-broker", BROKER, 0.5, 3.0),
    Kind("flush-broker", BROKER, 0.1, 0.1),
    Kind("hang-broker", BROKER, 2.0, 6.0),
    Kind("read-only-broker", BROKER, 1.0, 4.0),
    Kind("cut-broker", BROKER, 0.1, 0.1),
    Kind("step-down", DATABASE, 1.0, 2.0),
    Kind("kill-primary", DATABASE, 1.5, 4.0),
    Kind("kill-secondary", DATABASE, 1.0, 4.0),
    Kind("cut-database", DATABASE, 0.5, 1.5),
    Kind("write-error", DATABASE, 0.8, 2.5),
    Kind("network-error", DATABASE, 0.8, 2.5),
    Kind("write-concern-error", DATABASE, 0.8, 2.5),
    Kind("slow-database", DATABASE, 0.8, 2.5),
    Kind("stall-writes", DATABASE, 0.3, 1.8, leases=True),
    Kind("rolling-restart", ("deployment",), 0.2, 1.0),
)
BY_NAME = {kind.name: kind for kind in KINDS}

BYSTANDER_WORKERS = 3
TRANSACTIONS = ("transactions",)
LOAD = ("load",)

APPLICATION_KINDS = (
    Kind("kill-sender", TRANSACTIONS, 75.0, 75.0),
    Kind("freeze-sender", TRANSACTIONS, 35.0, 45.0),
    Kind("time-out-sender", TRANSACTIONS, 35.0, 45.0),
    Kind("kill-old-sender", TRANSACTIONS, 75.0, 75.0),
    Kind("freeze-old-sender", TRANSACTIONS, 35.0, 45.0),
    Kind("time-out-old-sender", TRANSACTIONS, 35.0, 45.0),
    Kind("long-transaction", TRANSACTIONS, 38.0, 41.0),
    Kind("upgrade", TRANSACTIONS, 15.0, 25.0),
    Kind("large-results", LOAD, 10.0, 15.0),
    Kind("large-arguments", LOAD, 10.0, 15.0),
    Kind("fan-out-in-own-tenant", LOAD, 45.0, 45.0),
    Kind("fan-out-in-own-queue", LOAD, 45.0, 45.0),
    Kind("crashing-subscriber", LOAD, 10.0, 20.0),
)
"""The faults of a run with bystanders. One round of each lane takes less than ten minutes."""

APPLICATION_BY_NAME = {kind.name: kind for kind in APPLICATION_KINDS}

ONCE_WORKERS = 4
FREEZES = (
    Kind("freeze-before", EACH_WORKER, 1.3, 1.6, leases=True),
    Kind("freeze-inside", EACH_WORKER, 1.3, 1.6, leases=True),
    Kind("freeze-after", EACH_WORKER, 1.3, 1.6, leases=True),
)
"""Each freezes a worker before, inside or after a task's PostgreSQL transaction."""

ONCE_BY_NAME = {kind.name: kind for kind in (BY_NAME["kill-worker"], BY_NAME["kill-child"], *FREEZES)}


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault: when it begins, counted from the start of the run, whom it strikes, and for how long.

    `draw`, from 0 to 1, decides what else there is to choose: a command, a child, a clock.
    """

    at: timedelta
    kind: str
    lane: str
    lasts: timedelta
    draw: float


def make_plan(seed: int, duration: timedelta, lease: timedelta, kinds: frozenset[str], workers: int) -> list[Fault]:
    """Return the faults in the order of their beginning.

    Each lane throws its own one after the other, so that no two faults undo each other. Its kinds come in shuffled
    rounds: each comes once before any comes twice. What would begin after the end is left out; what begins before may
    last beyond it. With more workers each one rests longer, because starting workers takes much of the machine's time.
    """
    dice = random.Random(seed)  # noqa: S311 - a plan, no secret
    rounds: dict[str, list[Kind]] = {}
    for kind in (*KINDS, *APPLICATION_KINDS, *FREEZES):
        if kind.name in kinds:
            for lane in worker_lanes(workers) if kind.lanes == EACH_WORKER else kind.lanes:
                rounds.setdefault(lane, []).append(kind)
    dense = min(1.0, duration / _UNHURRIED)
    plan: list[Fault] = []
    for lane, mine in rounds.items():
        spread = workers / WORKERS if lane in worker_lanes(workers) else 1.0
        at = timedelta(seconds=spread * dice.uniform(0.2, 2.0))
        waiting: list[Kind] = []
        while at < duration:
            if not waiting:
                waiting = dice.sample(mine, len(mine))
            kind = waiting.pop()
            unit = lease.total_seconds() if kind.leases else 1.0
            lasts = timedelta(seconds=unit * dice.uniform(kind.least_s, kind.most_s))
            plan.append(Fault(at, kind.name, lane, lasts, dice.random()))
            rest = timedelta(seconds=spread * dice.uniform(*_RESTS[lane.partition("-")[0]]))
            at += lasts + (rest if len(mine) < _FEW else dense * rest)
    return sorted(plan, key=lambda fault: fault.at)


_RESTS = {
    "worker": (2.0, 8.0),
    "visitor": (3.0, 12.0),
    "network": (15.0, 45.0),
    "beat": (3.0, 12.0),
    "producer": (3.0, 10.0),
    "watcher": (2.0, 8.0),
    "broker": (1.0, 4.0),
    "database": (1.0, 4.0),
    "deployment": (90.0, 150.0),
    "transactions": (2.0, 6.0),
    "load": (10.0, 30.0),
}
"""How many seconds a lane rests between two faults, least and most, so that there is work to be struck."""

_UNHURRIED = timedelta(seconds=120)
"""A run that is shorter rests shorter, where there is much to throw, so that it throws all kinds nevertheless."""

_FEW = 3
