"""What the benchmark makes of recorded figures: medians, ratios, fairness, targets and the page."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.cases import dispatcher
from benchmarks.contestant import Ledger
from benchmarks.figures import Spread, jain, number, percentile, ratios
from benchmarks.report import complete, with_block
from benchmarks.rounds import Tally
from benchmarks.targets import TARGETS, judged

RATES = st.lists(st.floats(min_value=0.1, max_value=1e6), min_size=1, max_size=50)


def spread(*values: float) -> dict[str, Any]:
    return Spread.of(values).document()


def cases() -> dict[str, Any]:
    """Return a part of a recorded run."""
    rates = {"outbox": spread(900, 900), "taskiq": spread(450, 450), "arq": spread(1_000, 1_000)}
    table = {"title": "At two", "columns": ["who", "jobs/s"], "rows": [["a|b", "1"], ["c", "failed: two\nlines"]]}
    return {
        "coroutines": {"title": "Coroutines", "figures": rates, "tables": [{**table, "note": "A note."}]},
        "commands": {"title": "Commands", "figures": {"full": {"total": 0.06}}, "tables": []},
        "fleet-event": {"title": "Many workers", "figures": {"install": {"commands": spread(12)}}, "tables": []},
        "ticks": {"title": "Ticks", "failed": "RuntimeError: nobody answers", "figures": {}, "tables": []},
    }


def results() -> dict[str, Any]:
    contestants = {"outbox": {"version": "1", "durability": "majority", "batching": "200", "notes": ""}}
    machine = dict.fromkeys(("processor", "memory", "system", "disk"), "one")
    run = {"machine": machine, "quick": False, "rounds": 2, "began": "today"}
    return {**run, "cases": cases(), "contestants": contestants, "failures": {"pgqueuer": "no PostgreSQL here"}}


def test_a_spread_reports_the_median_and_how_far_the_rounds_lie_apart() -> None:
    found = Spread.of([3.0, 1.0, 2.0, 10.0])
    assert (found.median, found.least, found.most) == (2.5, 1.0, 10.0)
    assert found.text() == "2.50 (1.00 to 10.0)"
    assert Spread(**{**found.document(), "values": tuple(found.document()["values"])}) == found


def test_ratios_are_computed_per_round() -> None:
    assert ratios([10.0, 40.0, 90.0], [10.0, 20.0, 30.0]).values == (1.0, 2.0, 3.0)
    assert ratios([10.0, 40.0], [10.0]).values == (1.0,)


@pytest.mark.parametrize(("share", "value"), [(0.0, 1), (0.5, 50), (0.99, 99), (0.991, 100), (1.0, 100)])
def test_a_percentile_is_the_value_that_the_given_share_of_samples_does_not_exceed(share: float, value: int) -> None:
    assert percentile([float(one) for one in reversed(range(1, 101))], share) == value


def test_jains_index_distinguishes_equal_shares_from_a_monopoly() -> None:
    assert jain([5.0] * 100) == pytest.approx(1)
    assert jain([0.0] * 99 + [7.0]) == pytest.approx(0.01)
    assert jain([1.0, 0.0] * 50) == pytest.approx(0.5)
    assert jain([1.0] * 99 + [0.09]) == pytest.approx(0.991, abs=0.001)


@pytest.mark.long
@given(RATES, st.floats(min_value=0.01, max_value=100))
def test_jains_index_is_bounded_and_independent_of_scale(shares: list[float], unit: float) -> None:
    found = jain(shares)
    assert 1 / len(shares) - 1e-9 <= found <= 1 + 1e-9
    assert jain([share * unit for share in shares]) == pytest.approx(found)


@pytest.mark.parametrize(
    ("value", "text"),
    [(0, "0"), (0.0512, "0.0512"), (12, "12.0"), (1234.5, "1,234"), (99.96, "100.0"), (3_000_000, "3,000,000")],
)
def test_a_number_keeps_three_digits_and_no_exponent(value: float, text: str) -> None:
    assert number(value) == text


def test_each_target_is_met_not_met_or_not_measured() -> None:
    found = {one["what"]: (one["value"], one["met"]) for one in judged(cases())}
    assert len(found) == len(TARGETS)
    assert found["coroutines against taskiq and arq"] == (0.9, True)  # Against the faster one.
    assert found["commands per lone event"] == (12.0, True)
    assert found["commands per effect, full batches"] == (0.06, False)
    assert found["batch task against dramatiq"] == (None, None)


def test_the_commands_that_workers_add_are_judged_only_if_both_fleets_were_measured() -> None:
    what = "more commands per bot run, 16 workers vs 1"
    one = {"fleet-1": {"figures": {"bot": {"commands": spread(9)}}}}
    many = {"fleet-16": {"figures": {"bot": {"commands": spread(14)}}}}
    assert {"what": what, "goal": "at most 4", "value": 5, "met": False} in judged(one | many)
    assert {"what": what, "goal": "at most 4", "value": None, "met": None} in judged(many)


def dispatcher_row(name: str) -> dict[str, Any]:
    table = {"title": "Ratios", "columns": ["workload"], "rows": [[name]], "note": ""}
    figures = {name: {"ratio": spread(1.0), "worker_cpu_ratio": 1.0}}
    return {"title": "The dispatcher", "figures": figures, "tables": [table]}


def test_every_dispatcher_row_has_a_target() -> None:
    without = []
    for case in dispatcher.CASES:
        targets = judged({case.name: dispatcher_row(case.name.removeprefix("dispatcher-"))})
        if all(target["value"] is None for target in targets):
            without.append(case.name)
    assert without == []


def test_the_complete_report_shows_what_was_measured_what_failed_and_the_targets() -> None:
    text = " ".join(complete(results()).split())
    assert "At two who jobs/s a|b 1 c failed: two lines A note." in text
    assert "ticks failed: RuntimeError: nobody answers" in text
    assert "outbox version: 1 durability: majority batching: 200" in text
    assert "pgqueuer dropped out: no PostgreSQL here" in text
    assert "commands per lone event at most 12 12.0 met" in text
    assert "commands per effect, full batches at most 0.05 0.0600 not met" in text


def test_a_block_is_replaced_and_the_prose_is_kept() -> None:
    page = "# Title\n\nProse.\n\n<!-- begin cases -->\nold\n<!-- end cases -->\n\nMore prose.\n"
    rendered = with_block(page, "cases", "new")
    assert rendered == page.replace("old", "\nnew\n")
    assert with_block(rendered, "cases", "new") == rendered


def test_a_page_without_the_block_is_refused() -> None:
    with pytest.raises(ValueError, match="no block 'cases'"):
        with_block("# Title\n<!-- begin cases -->\n", "cases", "text")


def test_the_ledger_is_counted_while_a_line_is_written(tmp_path: Any) -> None:
    tally, ledger = Tally(tmp_path), tmp_path / "1"
    assert tally.look() == 0
    ledger.write_text("1 10.5\n2 10.6\n3 1")
    (tmp_path / "2").write_text("2 11.0\n")
    assert tally.look() == 3
    with ledger.open("a") as more:
        more.write("0.7\n")
    assert tally.look() == 4
    found = Ledger(tmp_path).read()
    assert found.counts == {1: 1, 2: 2, 3: 1}
    assert found.starts[3] == 10.7
