"""Flow control: the accuracy of a rate limit, the cost of waiting effects to others, and the cost of ordering."""

import time
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import accumulate

from benchmarks.bench import Bench, Case, Outcome, Table, interleaved
from benchmarks.figures import Spread, ratios
from benchmarks.jobs import FLOW_BOTS, KEYS, RATE
from benchmarks.outbox_stage import CHUNK, OutboxStage, outbox_stage
from outbox_core.events.store.undrained import MongoUndrained

TENANT = "flow"
_TIMEOUT_S = 300


@contextmanager
def _deployment(bench: Bench, workers: int, processes: int) -> Iterator[OutboxStage]:
    with bench.folder("flow") as folder, outbox_stage(folder, bots="benchmarks.flow_bots") as stage:
        for name in FLOW_BOTS:
            stage.outbox.subscribe(TENANT, name, name, types=[name])
        stage.start_beat()
        for _ in range(workers):
            stage.start_worker(processes)
        yield stage


def _run(stage: OutboxStage, bot: str, jobs: int, seconds: float = 0) -> float:
    """Append events in bulk, and return the jobs a second until none can run."""
    began = time.monotonic()
    for start in range(0, jobs, CHUNK):
        stage.outbox.append_many(TENANT, [{"type": bot, "data": {"seconds": seconds}}] * min(CHUNK, jobs - start))
    effects = stage.database["trigger_effects"]
    live = {"queue": {"$in": [None, "#limit:limited"]}, "tenant_id": TENANT, "state": {"$in": ["pending", "claimed"]}}
    while (
        stage.outbox.store.part(MongoUndrained).undrained_tenants("", 1)
        or (bot == "ordered" and effects.find_one({"tenant_id": TENANT, "state": "blocked"}, hint="blocked"))
        or effects.find_one(live, hint="queued")
    ):
        if time.monotonic() - began > _TIMEOUT_S:
            raise TimeoutError(f"the effects of {bot} did not finish")
        time.sleep(0.02)
    return jobs / (time.monotonic() - began)


def _limited(stage: OutboxStage, jobs: int) -> tuple[float, float, float]:
    """Return the share of the rate used, the most starts in a second, and the most above the rate in any period."""
    _run(stage, "limited", jobs, 0.02)
    time.sleep(0.2)  # The ledger is buffered.
    lines = (line for page in stage.ledger.iterdir() for line in page.read_text().splitlines())
    starts = sorted(float(line.split()[1]) for line in lines)[-jobs:]
    ahead = [index - RATE * (at - starts[0]) for index, at in enumerate(starts)]
    burst = 1 + max(one - least for one, least in zip(ahead, accumulate(ahead, min), strict=True))
    steady = starts[RATE:]
    busiest = max(bisect_right(starts, at + 1) - index for index, at in enumerate(starts))
    return (len(steady) - 1) / (steady[-1] - steady[0]) / RATE, busiest, burst


def run(bench: Bench) -> Outcome:
    """Measure a rate limit and ordering keys, then a bot beside waiting effects.

    Four workers of four processes run 1,000 limited jobs of 20 ms, and 4,000 jobs of 100 ms with and without keys.
    Starts are timed in the bot. Then another bot runs 30,000 jobs on two processes, in rotation with an empty
    deployment, while effects wait in its tenant and queue: throttled to one a second, or blocked behind 1,000 dead
    letters.
    """
    found: dict[str, tuple[str, Spread]] = {}
    with _deployment(bench, 4, 4) as stage:
        _run(stage, "plain", 200, 0.1)
        jobs = bench.size(4 * KEYS, 200)
        rates = interleaved(bench, [(one, partial(_run, stage, one, jobs, 0.1)) for one in ("plain", "ordered")])
        used, busiest, burst = zip(*(_limited(stage, bench.size(1_000, 150)) for _ in range(bench.rounds)), strict=True)
    found["used"] = f"limit of {RATE}/s: share used after the first second", Spread.of(used)
    found["busiest"] = "most starts in one second", Spread.of(busiest)
    found["burst"] = "most starts above the rate in any period", Spread.of(burst)
    found["unordered"] = "100 ms bot, unordered: jobs/s", Spread.of(rates["plain"])
    found["ordered"] = f"with {KEYS:,} ordering keys: ratio", ratios(rates["ordered"], rates["plain"])
    waiting, jobs = bench.size((100_000, 30_000), (2_000, 1_000))
    for name in ("throttled", "blocked"):
        with _deployment(bench, 1, 2) as empty, _deployment(bench, 1, 2) as loaded:
            _run(loaded, name, waiting + KEYS)
            steps = [("empty", partial(_run, empty, "plain", jobs)), (name, partial(_run, loaded, "plain", jobs))]
            for _, warm_up in steps:
                warm_up()
            rates = interleaved(bench, steps)
        found[name] = f"no-op bot beside {waiting:,} {name} effects: ratio", ratios(rates[name], rates["empty"])
    table = Table("Limits and ordering", ("measure", "value"), [[title, one.text()] for title, one in found.values()])
    return Outcome({name: one.document() for name, (_, one) in found.items()}, [table])


CASES = (Case("flow", "Flow control", run),)
