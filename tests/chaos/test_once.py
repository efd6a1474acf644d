"""The checks of the chaos run for `run_once` accept a correct history, and report a wrong one."""

import pytest

from tests.chaos.once.checks import OVERLAPPED, REPEATED, judge
from tests.chaos.once.history import Entry, Phase


def entry(run_id, phase, result="a"):
    return Entry("acme/1", run_id, phase, result, 1, 0.0)


RESULTS = {"acme/1": "a"}
ROW = ("acme/1", "a")
CALL = entry("call", Phase.CALLED)
RUNS = [entry("first", Phase.STARTED), entry("second", Phase.COMMITTED)]


@pytest.mark.parametrize("resumed", [[], [entry("first", Phase.COMMITTED)]])
def test_repeats_and_overlaps_are_counted(resumed):
    figures, violations = judge(RESULTS, [ROW], [*RUNS, CALL, CALL, *resumed])
    assert violations == []
    assert (figures[REPEATED], figures[OVERLAPPED]) == (1, len(resumed))


@pytest.mark.parametrize(
    ("kind", "rows", "entries"),
    [
        ("rows", [], [*RUNS, CALL]),
        ("rows", [ROW, ROW], [*RUNS, CALL]),
        ("calls", [ROW], RUNS),
        ("calls", [ROW], [*RUNS, CALL, entry("other", Phase.CALLED)]),
        ("results", [ROW], [*RUNS, CALL, entry("first", Phase.COMMITTED, "b")]),
        ("faults", [ROW], [entry("only", Phase.COMMITTED), CALL]),
    ],
)
def test_a_wrong_history_is_reported(kind, rows, entries):
    _, violations = judge(RESULTS, rows, entries)
    assert [one.partition(":")[0] for one in violations] == [kind]
