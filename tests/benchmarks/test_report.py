"""The generated blocks of docs/benchmarks.md, and the report's command line."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import pytest

from benchmarks import report
from benchmarks.cases.all import CASES
from benchmarks.figures import Spread
from benchmarks.provenance import versions
from benchmarks.report import PAGE, PLOTS, blocks, merged, with_block
from benchmarks.summary import NOT_MEASURED, SHOWN, summary

if TYPE_CHECKING:
    from pathlib import Path

STORED = PLOTS / "results.json"


def stored() -> dict[str, Any]:
    return merged([json.loads(STORED.read_text("utf-8"))])


def case(figures: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"title": "A case", "figures": figures, "tables": [], **more}


def chords(ours: list[float], celery: list[float]) -> dict[str, Any]:
    return case({"durable": Spread.of(ours).document(), "Celery": Spread.of(celery).document()})


def run(began: str, processor: str, *names: str, **more: Any) -> dict[str, Any]:
    machine = {"processor": processor, "memory": "8 GB", "system": "Linux", "disk": "ext4", "load at start": began}
    cases = {name: case({"other": 1}) for name in names}
    return {"began": began, "machine": machine, "rounds": 5, "quick": False, "cases": cases, **more}


def hardware(*runs: dict[str, Any]) -> list[str]:
    """Merge twice, as happens when kept results are rendered again."""
    return blocks(merged([merged(runs)]), [])["machine"].strip().splitlines()


def test_the_page_is_generated_from_the_stored_results() -> None:
    page = PAGE.read_text("utf-8")
    made = blocks(stored(), [path.stem for path in PLOTS.glob("*.svg")])
    assert set(re.findall(r"<!-- begin (\w+) -->", page)) == made.keys()
    for name, text in made.items():
        assert with_block(page, name, text) == page, f"run `python -m benchmarks.report {STORED}`"


def test_the_page_shows_only_cases_that_exist() -> None:
    assert {one.name for one in CASES} >= SHOWN


@pytest.mark.parametrize("name", sorted(SHOWN))
def test_a_missing_or_failed_case_is_shown_as_not_measured(name: str) -> None:
    results = stored()
    missing = blocks(merged([results], drop=[name]), ["throughput"])
    results["cases"][name] = case({}, failed="TimeoutError")
    assert blocks(merged([results]), ["throughput"]).keys() == missing.keys()
    assert summary(results["cases"]) == summary(merged([results], drop=[name])["cases"])
    assert NOT_MEASURED in "".join(missing.values())


def test_results_without_any_case_have_no_figures_and_no_plot() -> None:
    made = blocks(merged([run("2026-01-01 10:00", "A")]), ["throughput"])
    assert made.pop("machine").strip() == "Nothing was measured."
    assert all(NOT_MEASURED in text and ".svg" not in text for text in made.values())


@pytest.mark.parametrize(
    ("ours", "cells"),
    [
        ([1.0, 2.0, 3.0], "**2.00** | 4.00 | 0.50 (0.25\N{EN DASH}0.75)"),
        ([5.0, 6.0, 8.0], "6.00 | **4.00** | 1.50 (1.25\N{EN DASH}2.00)"),
        ([1.0, 2.0, 5.0], "2.00 | 4.00 | 0.50 (0.25\N{EN DASH}1.25)"),
    ],
)
def test_a_time_is_bold_only_if_it_was_shorter_in_every_round(ours: list[float], cells: str) -> None:
    assert f"| Chord of 1,000 tasks, seconds | {cells} |" in summary({"chords": chords(ours, [4.0] * 3)})["tasks"]


def test_a_faster_peer_is_bold_and_one_that_dropped_out_keeps_its_row() -> None:
    rates = {"outbox": {"rate": [100.0]}, "pgqueuer": {"rate": [400.0]}}
    table = summary({"throughput": case({"2": rates})})["queues"]
    assert "| PgQueuer | 100 | **400** | 0.25 |" in table
    assert f"| graphile-worker | {NOT_MEASURED} |" in table


def test_absolute_figures_are_read_from_a_table_if_the_case_keeps_only_ratios() -> None:
    rows = [["durable", "240", "242", "1.01"], ["celery", "250", "1,000", "4.00"]]
    etas = case({"durable": 1.01, "celery": 4.0}, tables=[{"rows": rows}])
    assert "| The same in plain Celery | 1,000 | 250 | 4.00 |" in summary({"task-etas": etas})["scale"]


def test_one_run_is_described_with_its_machine() -> None:
    assert hardware(run("2026-01-01 10:00", "A", "chords", "sender")) == [
        "The figures come from 1 run of 5 rounds (2026-01-01) on:",
        "",
        "- A; 8 GB; Linux; ext4",
    ]


def test_several_runs_name_each_machine_that_measured_a_case_of_the_page() -> None:
    runs = (
        run("2026-01-01 10:00", "Replaced", "chords"),
        run("2026-01-02 10:00", "A", "chords", rounds=3),
        run("2026-01-02 11:00", "A", "sender"),
        run("2026-01-03 10:00", "B", "sql-cost"),
        run("2026-01-04 10:00", "Not shown", "ticks"),
    )
    assert hardware(*runs) == [
        "The figures come from 3 runs of 3 to 5 rounds (2026-01-02 to 2026-01-03) on:",
        "",
        "- A; 8 GB; Linux; ext4",
        "- B; 8 GB; Linux; ext4",
    ]


def test_an_earlier_case_without_a_machine_does_not_get_that_of_the_file() -> None:
    results = run("2026-01-02 10:00", "A", "chords", "sender")
    results["cases"]["chords"]["began"] = "2026-01-01 10:00"
    assert hardware(results)[2:] == ["- A; 8 GB; Linux; ext4", "- unrecorded hardware (1 run)"]


def test_a_quick_run_is_marked() -> None:
    assert "not representative" in hardware(run("2026-01-01 10:00", "A", "chords", quick=True))[-1]


def test_the_version_of_mongodb_is_not_that_of_a_driver() -> None:
    contestants = {"outbox": {"version": "MongoDB 8.0.1"}, "agenda": {"version": "agenda 6.2.6, mongodb 7.9.0"}}
    assert versions({"cases": {}, "contestants": contestants}) == "Versions: MongoDB 8.0.1, Agenda 6.2.6."


def test_print_shows_every_table_and_target_and_writes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("ROOT", "PAGE", "PLOTS", "VENV"):
        monkeypatch.setattr(report, name, tmp_path / name)
    monkeypatch.setattr("sys.argv", ["report", str(STORED), "--print"])
    report.main()
    printed, results = capsys.readouterr().out, stored()
    assert all(table["title"] in printed for one in results["cases"].values() for table in one["tables"])
    assert all(target["what"] in printed for target in results["targets"])
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("content", [None, "not JSON", "[]", '{"cases": {}}'])
def test_a_file_without_results_is_one_error(
    content: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "results.json"
    if content is not None:
        path.write_text(content)
    monkeypatch.setattr("sys.argv", ["report", str(path), "--print"])
    with pytest.raises(SystemExit, match=re.escape(str(path))):
        report.main()
