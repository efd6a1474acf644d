"""No guarantee depends on a speed rule, and each rule improves a workload. `pytest -s` prints the figures."""

import math
from contextlib import ExitStack, contextmanager
from functools import cache
from statistics import mean
from typing import NamedTuple
from unittest.mock import patch

import pytest

from outbox_core.engine.dispatch.claimer import Claimer
from outbox_core.engine.limits.choice import choose
from outbox_core.engine.model.effect import DueEffect
from tests.simulation.disturbing import interleave
from tests.simulation.workers.loads import Calls, Figures, Load
from tests.simulation.workers.server import Chances
from tests.tiers import seeds

pytestmark = [pytest.mark.promise("E51"), pytest.mark.timeout(900)]

CLAIMING = "outbox_core.engine.limits.claiming."
DISPATCH = "outbox_core.engine.dispatch."
DRAINING = "outbox_core.worker.drainer."
SETTLE = "outbox_core.engine.settle."
TIMINGS = "outbox_core.engine.run.timings."
MEAN, LONGEST, COMMANDS, ANNOUNCEMENTS, WAKEUPS, POLLS, CONSIDERED = Figures._fields
LEAST_LOSS = 1.1
"""Without its rule, a figure is at least this multiple of what it is with the rule."""


class Rule(NamedTuple):
    """Replacing `target` by `replacement` switches the rule off, which increases a `figure` of the `load`."""

    target: str
    replacement: object
    load: Load
    figure: str


def load(*calls, **options):
    return Load(calls, **options)


def returning(value=None):
    return lambda *_args, **_options: value


def without_id(due, effect):
    due.add(effect.queue, [effect.tenant_id])


def without_document(*args, **fields):
    return DueEffect(*args, **{**fields, "as_inserted": None})


def with_a_gap(settler, gap_s):
    settler._gap_s = max(gap_s, settler._interval_s)
    settler.loop.wake()


def every_member(peers, topic):
    return peers.members(topic)


def without_spares(calls, wanted):
    return choose(calls, wanted)._replace(spares=[])


PER_KEY = ("per_key", True)
HOURLY_PER_KEY = (("rate_limit", "1/h"), PER_KEY)
LOST = Chances(lost_announcement=1)
SINGLE_CALLS = load(Calls(5, per_second=3), round_trip_ms=20)
STEADY = load(Calls(100, 0.005, per_second=200), workers=4, processes=16)
BACKLOG = load(Calls(150, 0.02), round_trip_ms=20)
CHAINS = load(Calls(3, per_second=1, kind="chain"), round_trip_ms=20)
STEPS = load(Calls(3, per_second=1, kind="step"), round_trip_ms=20)
EVENTS = load(Calls(3, per_second=2, kind="event"), round_trip_ms=20)
MANY_EVENTS = load(Calls(120, per_second=120, kind="event", tenants=8), workers=2, processes=16)

RULES = {
    # Finding work
    "stream": Rule(DISPATCH + "watcher.Watcher.follow", returning(), SINGLE_CALLS, MEAN),
    "stream-gap": Rule(TIMINGS + "STREAM_GAP_S", 0, STEADY, COMMANDS),
    "flood": Rule(
        DISPATCH + "watcher._FLOOD",
        math.inf,
        load(Calls(450, 0.01), Calls(300, after_s=0.2), round_trip_ms=2),
        ANNOUNCEMENTS,
    ),
    "one-listener": Rule(DISPATCH + "peers.Peers.listeners", every_member, STEADY, ANNOUNCEMENTS),
    "listener-keeps-calls": Rule(
        DISPATCH + "claimer.Claimer.room",
        returning(0),
        load(Calls(10, per_second=5), workers=4, idle_s=6, round_trip_ms=20),
        MEAN,
    ),
    "undivided-calls": Rule(
        DISPATCH + "listener._UNDIVIDED",
        1,
        load(
            Calls(8, 9, per_second=20), *[Calls(8, after_s=0.2)] * 8, workers=8, processes=8, idle_s=3, round_trip_ms=2
        ),
        COMMANDS,
    ),
    "overflow": Rule(
        DISPATCH + "planner.Overflow.note",
        returning(),
        load(Calls(2, 9, per_second=20), Calls(8, per_second=20), workers=3, processes=1, idle_s=3),
        LONGEST,
    ),
    "few-overflow-notices": Rule(
        DISPATCH + "planner._MAX_IN_A_ROW",
        math.inf,
        load(Calls(100, 0.5, per_second=25), workers=6, processes=1),
        WAKEUPS,
    ),
    "full-workers": Rule(
        DISPATCH + "capacity.Capacity.is_full",
        returning(False),
        load(Calls(2, 9, per_second=20), Calls(10, per_second=5, after_s=3), workers=3, processes=1, idle_s=3),
        MEAN,
    ),
    "poll-gap": Rule(
        TIMINGS + "MIN_POLL_GAP_S", 0, load(Calls(60, 0.3, per_second=400), workers=12, processes=2, idle_s=1.2), POLLS
    ),
    "patience": Rule(
        DISPATCH + "poller.Poller.patience_s",
        0,
        load(Calls(60, per_second=20), workers=4, processes=16, round_trip_ms=20),
        COMMANDS,
    ),
    "growing-patience": Rule(
        TIMINGS + "PATIENCE_POLLS",
        0,
        load(Calls(60, per_second=6), workers=6, processes=16, round_trip_ms=150),
        COMMANDS,
    ),
    "quicker-polls": Rule(
        DISPATCH + "poller.Poller.note_found", returning(), load(Calls(40, per_second=10), chances=LOST), MEAN
    ),
    "search-gap": Rule(
        TIMINGS + "SEARCH_COST",
        0,
        load(Calls(200, 25, tenants=200), Calls(1, kind="limited", after_s=20), processes=1, round_trip_ms=200),
        COMMANDS,
    ),
    "standby": Rule(DISPATCH + "poller.Standby.begin", returning(False), load(Calls(1), workers=6, idle_s=30), POLLS),
    "timers": Rule(
        DISPATCH + "listener.Distributor.expect", returning(), load(Calls(5, per_second=3, kind="delayed")), MEAN
    ),
    # Claims
    "claim-by-id": Rule(DISPATCH + "due.DueWork.add_effect", without_id, SINGLE_CALLS, MEAN),
    "claim-from-document": Rule(
        DISPATCH + "listener.DueEffect",
        without_document,
        load(Calls(40, per_second=200), processes=16, round_trip_ms=20),
        MEAN,
    ),
    "remembered-claims": Rule(
        DISPATCH + "planner._REMEMBERED_CLAIMS",
        0,
        load(Calls(40, per_second=20), chances=Chances(doubled_announcement=1, late_announcement=0.5)),
        COMMANDS,
    ),
    "claim-ahead": Rule(DISPATCH + "capacity.Capacity._ahead", returning(0), BACKLOG, LONGEST),
    "backlog-share": Rule(DISPATCH + "capacity._BACKLOG_SHARE", 0, BACKLOG, LONGEST),
    "claim-ahead-needs-recent-jobs": Rule(
        DISPATCH + "capacity.Capacity.note_caught_up",
        returning(),
        load(Calls(20, 0.002, per_second=30), Calls(8, 3), workers=4, processes=2),
        LONGEST,
    ),
    "start-first": Rule(
        DISPATCH + "planner.Planner._may_start_first",
        returning(False),
        load(Calls(200, 0.05), Calls(5, per_second=5, after_s=1), round_trip_ms=10),
        MEAN,
    ),
    "backfill-share": Rule(
        DISPATCH + "capacity._BACKFILL_SHARE", 0.4, load(Calls(5, 0.05, 3, "backfill", after_s=1)), MEAN
    ),
    "live-tenants-first": Rule(
        DISPATCH + "planner._BACKFILL_CHECKS",
        0,
        load(Calls(5, 0.5, 1, "backfill", after_s=2, tenants=100), processes=2),
        MEAN,
    ),
    "sampling": Rule(DISPATCH + "claimer.POLL_S", 0, load(Calls(200, 0.3), workers=8, round_trip_ms=40), LONGEST),
    "permit-lead": Rule(
        TIMINGS + "LONGEST_LEAD_S", 0, load(Calls(40, 0.5, kind="limited"), processes=8, round_trip_ms=30), LONGEST
    ),
    "refused-gap": Rule(TIMINGS + "REFUSED_GAP_S", 0, load(Calls(20, kind="rate"), workers=4), COMMANDS),
    "batch-gap": Rule(TIMINGS + "NEW_CALLS_GAP_S", 0.001, load(Calls(60, per_second=50, kind="batch")), COMMANDS),
    "stored-as-claimed": Rule(DISPATCH + "claimer.Claimer.take_room", returning(0), CHAINS, MEAN),
    # Limits
    "read-ahead": Rule(
        CLAIMING + "admission._MAX_READ_AHEAD",
        0,
        load(Calls(150, 0.05, limit=(("concurrency", 8),)), round_trip_ms=10),
        LONGEST,
    ),
    "spare-calls": Rule(
        CLAIMING + "attempt.choose",
        without_spares,
        load(Calls(120, 0.1, limit=(("concurrency", 100),)), workers=4, processes=2, round_trip_ms=30),
        MEAN,
    ),
    "few-beside-lines": Rule(
        CLAIMING + "admission._FIRST_BESIDE_LINES",
        math.inf,
        load(Calls(600, 0.05, limit=(("concurrency", 4), PER_KEY), keys=3), processes=16, round_trip_ms=10),
        CONSIDERED,
    ),
    "line-being-filled": Rule(
        CLAIMING + "parking.Parking._is_being_filled",
        returning(False),
        load(Calls(60, 0.02, per_second=30, limit=HOURLY_PER_KEY, keys=60, backlog=1900), round_trip_ms=20),
        MEAN,
    ),
    "bulk-gap": Rule(
        "outbox_core.engine.limits.backlogs.BulkPacing.note",
        returning(),
        load(Calls(4000, limit=HOURLY_PER_KEY, keys=8), Calls(40, per_second=10), round_trip_ms=4, parking_ms=1),
        MEAN,
    ),
    # Events
    "call-in-drain": Rule(DRAINING + "launch_in_drain", returning(), EVENTS, MEAN),
    "grouped-drains": Rule("outbox_core.engine.dispatch.pacing.Spacing.wait", returning(), MANY_EVENTS, COMMANDS),
    "several-drainers": Rule(
        DRAINING + "_MAX_DRAINERS",
        1,
        load(
            Calls(200, per_second=150, kind="event", tenants=100), workers=4, processes=16, round_trip_ms=20, idle_s=3
        ),
        LONGEST,
    ),
    "yielded-tenants": Rule(
        TIMINGS + "YIELD_S",
        0,
        load(Calls(60, per_second=30, kind="event"), workers=3, round_trip_ms=20, chances=LOST),
        MEAN,
    ),
    # Outcomes
    "relaxed-gap": Rule(
        SETTLE + "settler._RELAXED_INTERVALS", 1, load(Calls(60, 0.5, per_second=50), processes=32), COMMANDS
    ),
    "wait-for-other-jobs": Rule(
        SETTLE + "settler.Settler._relaxed_gap_s",
        lambda settler: 4 * settler._interval_s,
        load(*[Calls(3, 0.1, after_s=0.5)] * 8),
        COMMANDS,
    ),
    "chord-members": Rule(
        SETTLE + "settler.Settler._holds_other_member",
        returning(False),
        load(Calls(3, 0.1, 1, "chord"), round_trip_ms=4),
        COMMANDS,
    ),
    "no-gap-before-follow-ons": Rule(
        SETTLE + "settler.Settler._write_after", with_a_gap, load(Calls(3, 0.001, 1, "chain"), round_trip_ms=1), MEAN
    ),
    "combined-write": Rule(
        "outbox_core.engine.settle.writer.CombinedCommit.is_possible", returning(False), CHAINS, MEAN
    ),
    "call-with-suspension": Rule("outbox_core.workflows.calling._may_suspend_with", returning(False), STEPS, MEAN),
    "resumed-by-outcome": Rule("outbox_core.engine.settle.writer.resuming_call", returning(), STEPS, MEAN),
}
QUICK = {"stream", "claim-by-id", "claim-from-document", "overflow", "stored-as-claimed", "combined-write"}
SEEDS = {"few-beside-lines": 2, "flood": 5, "poll-gap": 6, "sampling": 3}
"""These figures depend on which worker or thread wins each race, so they are the means of several runs."""

measured = cache(Load.measure)


@contextmanager
def switched_off(*names):
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(patch(RULES[name].target, RULES[name].replacement))
        yield


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(quick=1, long=7, soak=40))
def test_no_guarantee_depends_on_a_speed_rule(seed):
    """Odd seeds keep the stream, so that its announcements are handled without the other rules.

    `claim_now` has no row, because it saves only a switch of threads. The benchmark `start` measures that.
    """
    names = [name for name in RULES if name != "stream" or seed % 2 == 0]
    with switched_off(*names), patch.object(Claimer, "claim_now", Claimer.post):
        interleave(seed + 2)


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name in QUICK else pytest.mark.long) for name in RULES]
)
def test_rule_helps(name):
    rule = RULES[name]
    run_seeds = range(SEEDS.get(name, 1))
    with_rule = mean(getattr(measured(rule.load, seed), rule.figure) for seed in run_seeds)
    with switched_off(name):
        without_rule = mean(getattr(rule.load.measure(seed), rule.figure) for seed in run_seeds)
    print(f"{name}: {rule.figure} is {without_rule:.0f} without it, and {with_rule:.0f} with it")  # noqa: T201 - for the docs
    assert without_rule >= LEAST_LOSS * with_rule
