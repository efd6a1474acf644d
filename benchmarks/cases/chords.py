"""The time from calling a chord of no-op members until its body has run."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from benchmarks.bench import Case, Outcome, Table, interleaved
from benchmarks.everyday_pool import pool
from benchmarks.figures import Spread, ratios

if TYPE_CHECKING:
    from benchmarks.bench import Bench
    from benchmarks.everyday_pool import Pool

_WORKERS = (2,)


def chords(bench: Bench) -> Outcome:
    """Run the same app, with a Redis result backend, on plain Celery and with durable tasks."""
    members = bench.size(1_000, 20)
    with (
        bench.folder("chords-durable") as ours,
        bench.folder("chords-celery") as theirs,
        pool("durable", ours, _WORKERS, results=True) as durable,
        pool("celery", theirs, _WORKERS, results=True) as celery,
    ):
        for system in (durable, celery):
            _seconds(system, 20)
        contestants = [
            ("durable", partial(_seconds, durable, members)),
            ("Celery", partial(_seconds, celery, members)),
            ("ten times the members", partial(_seconds, durable, 10 * members)),
        ]
        found = interleaved(bench, contestants)
    spreads = {name: Spread.of(seconds) for name, seconds in found.items()}
    spreads["ratio"] = ratios(found["durable"], found["Celery"])
    spreads["growth"] = ratios(found["ten times the members"], found["durable"])
    figures = {name: spread.document() for name, spread in spreads.items()}
    row = [spread.text() for spread in spreads.values()]
    return Outcome(figures, [Table(f"Seconds for a chord of {members:,} members", tuple(spreads), [row])])


def _seconds(system: Pool, members: int) -> float:
    began = system.send(1, 0, copies=members, mode="chord")
    return system.wait() - began


CASES = (Case("chords", "Chords", chords),)
