"""The time of an `ask`, and whether a signal costs more after an entity has handled many."""

from __future__ import annotations

from functools import partial
from statistics import median
from typing import TYPE_CHECKING
from uuid import uuid4

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.cost_pool import durable_pool
from benchmarks.figures import Spread, ratios

if TYPE_CHECKING:
    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

_APP = "benchmarks.entity_app"
_INTERVAL_S = 0.1


def _delay_ms(system: Pool, count: int, *, asks: bool) -> float:
    system.send(count, 0, mode=f"ask {uuid4()}" if asks else "", interval=_INTERVAL_S)
    system.wait()
    return median(system.delays_ms("finished" if asks else "started", count))


def ask(bench: Bench) -> Outcome:
    """Ask one entity by its signature at random intervals, on an idle worker of two processes, and call a task."""
    count = bench.size(60, 5)
    with durable_pool(bench, app=_APP) as (system, _stage):
        system.add_workers(2)
        _delay_ms(system, 5, asks=True)
        work = [(name, partial(_delay_ms, system, count, asks=name == "ask")) for name in ("ask", "start")]
        found = interleaved(bench, work)
    spreads = {name: Spread.of(values) for name, values in found.items()}
    spreads["ratio"] = ratios(found["ask"], found["start"])
    table = Table("An ask and a start, ms", tuple(spreads), [[one.text() for one in spreads.values()]])
    return Outcome({name: spread.document() for name, spread in spreads.items()}, [table])


def _cost(system: Pool, mode: str, count: int) -> dict[str, float]:
    """Return the time, the CPU of all processes and the commands for each of the signals of a mode."""
    cpu_s, commands = sum(system.cpu().values()), system.commands().total()
    began = system.send(1, 0, mode=f"{mode} {count}")
    return {
        "ms": 1_000 * (system.wait() - began) / count,
        "CPU ms": 1_000 * (sum(system.cpu().values()) - cpu_s) / count,
        "commands": (system.commands().total() - commands) / count,
    }


def growth(bench: Bench) -> Outcome:
    """Send 100,000 signals to one entity, which restarts itself after every 500. Then make 1,000 asks at once.

    The last signals are compared with those of a new entity, just after them, so that both meet the same machine.
    """
    part, parts, asks = bench.size((5_000, 20, 1_000), (20, 2, 20))
    with durable_pool(bench, app=_APP) as (system, _stage):
        system.add_workers(2)
        costs = [_cost(system, "signals old", part) for _ in range(parts)]
        found = {
            f"the first {part:,} signals": costs[0],
            f"the last {part:,} of {part * parts:,}": costs[-1],
            f"{part:,} to a new entity": _cost(system, "signals new", part),
            f"{asks:,} open asks": _cost(system, "asks open", asks),
        }
    rows = [[name, *(f"{value:.2f}" for value in cost.values())] for name, cost in found.items()]
    return Outcome(found, [Table("The cost of each signal", ("signals", *costs[0]), rows)])


CASES = tuple(Case(f"entity-{run.__name__}", "Entities", run, "entities") for run in (ask, growth))
