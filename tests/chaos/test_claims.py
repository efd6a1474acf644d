"""The checks of claims report what no fault allows, and nothing else."""

from datetime import UTC, datetime

import pytest

from tests.chaos.calls import Call, Struck
from tests.chaos.claims import claim_violations, with_departures

EFFECT = "shop|event|plain"
MAIN, CHILD, OTHER = 10, 11, 21
WORKER = frozenset({MAIN, CHILD})
STALL = Struck(105, 125, None, "stall-writes")


def ended_by(edge, effect_id=EFFECT):
    times = {"claimed_at": datetime.fromtimestamp(100, UTC), "at": datetime.fromtimestamp(120, UTC)}
    return [{"_id": effect_id, "history": [{"edge": edge, "claimed_by": f"host:{MAIN}:token", **times}]}]


def violations(rows, calls, struck=(), departures=()):
    return list(claim_violations(rows, calls, with_departures(struck, departures), departures))


@pytest.mark.parametrize(
    ("fault", "allowed"),
    [
        (Struck(105, 125, WORKER, "partition-worker"), True),
        (Struck(105, 106, WORKER, "kill-worker"), True),
        (STALL, False),
        (Struck(105, 106, WORKER, "kill-child"), False),
        (Struck(70, 90, WORKER, "partition-worker"), False),
        (Struck(105, 125, frozenset({OTHER}), "partition-worker"), False),
    ],
)
def test_a_run_loses_its_lease_only_if_its_worker_could_not_renew_while_others_could(fault, allowed):
    found = violations(ended_by("reclaim"), [Call(EFFECT, 1, CHILD, 101, 130)], [fault])
    assert found == ([] if allowed else [f"a healthy run of {EFFECT} in worker {MAIN} lost its lease at 00:02:00"])


def test_a_transactional_run_may_lose_its_lease_only_in_a_fault():
    effect_id = "shop|event|counted"
    rows, calls = ended_by("reclaim", effect_id), [Call(effect_id, 1, CHILD, 101, 102)]
    assert violations(rows, calls, [STALL]) == []
    assert len(violations(rows, calls)) == 1


def test_a_run_uses_an_attempt_only_if_it_failed_or_was_hit_by_a_fault():
    rows, call = ended_by("retry"), Call(EFFECT, 1, CHILD, 101, 119)
    assert "used an attempt" in violations(rows, [call], [STALL])[0]
    assert violations(rows, [call], [Struck(119, 120, WORKER, "kill-child")]) == []
    assert violations(rows, [Call(EFFECT, 1, CHILD, 101, 119, failed=True)]) == []


def test_a_run_is_interrupted_only_if_its_process_was_hit_by_a_fault():
    calls = [Call(EFFECT, 1, CHILD, 101, over_by=126)]
    assert "was interrupted" in violations([], calls, [STALL])[0]
    assert "was interrupted" in violations([], calls, departures=[Struck(110, 112, WORKER)])[0]
    assert violations([], calls, [Struck(110, 111, WORKER, "kill-child")]) == []


def test_only_a_frozen_or_partitioned_run_overlaps_its_repeat():
    calls = [Call(EFFECT, 1, CHILD, 101, 130), Call(EFFECT, 2, OTHER, 121, 122)]
    assert "still running" in violations([], calls, [STALL])[0]
    assert violations([], calls, [Struck(105, 125, WORKER, "partition-worker")]) == []
    assert violations([], calls, [Struck(105, 125, WORKER, "pause-worker")]) == []


def test_a_warm_shutdown_leaves_a_claim_only_if_mongodb_was_failing():
    departures = [Struck(106, 110, WORKER)]
    assert "warm shutdown" in violations(ended_by("reclaim"), [], departures=departures)[0]
    assert violations(ended_by("reclaim"), [], [STALL], departures) == []
