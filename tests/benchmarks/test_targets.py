"""How targets are judged from the figures of a run."""

import pytest

from benchmarks.figures import Spread
from benchmarks.release import LAST_RELEASE, LAST_VERSION
from benchmarks.targets import judged


def verdict(what, case, figures):
    (target,) = (one for one in judged({case: {"figures": figures}}) if one["what"] == what)
    return target["value"], target["met"]


@pytest.mark.parametrize(
    ("release", "expected"),
    [
        ({"release_commit": "d658bd7032ce"}, (0.5, True)),
        ({"release_commit": "0123456789ab"}, (None, None)),
        ({}, (None, None)),
    ],
    ids=["0.5.0", "another release", "no release"],
)
def test_a_start_target_is_judged_only_against_its_own_release(release, expected):
    systems = {"outbox": {"p50": Spread.of([10]).document()}, "release": {"p50": Spread.of([20]).document()}}
    assert verdict("must: 60 random calls/s: median start vs 0.5.0", "start", {**release, "60": systems}) == expected


@pytest.mark.parametrize(("cpu", "is_met"), [(10.5, True), (12, False)])
def test_the_cpu_per_task_is_judged_against_the_release_that_a_run_measures_by_default(cpu, is_met):
    systems = {"outbox": {"cpu": Spread.of([cpu]).document()}, "release": {"cpu": Spread.of([10]).document()}}
    figures = {"release_commit": LAST_RELEASE, "100": systems}
    what = f"must: 100 random calls/s: CPU per task vs {LAST_VERSION}"
    assert verdict(what, "start", figures) == (cpu / 10, is_met)


@pytest.mark.parametrize(("measured", "expected"), [(2.3, (2, True)), (2.9, (3, False))])
def test_round_trips_are_judged_as_whole_numbers(measured, expected):
    figures = {"outbox": {"Next task of a chain": measured}}
    assert verdict("round trips to the next task of a chain", "distance-trips", figures) == expected
