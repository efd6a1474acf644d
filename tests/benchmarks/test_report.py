"""The generated blocks of docs/benchmarks.md, and the report's command line."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import pytest

from benchmarks import report
from benchmarks.cases.all import CASES
from benchmarks.figures import NOT_MEASURED, Spread, in_each_round
from benchmarks.provenance import run_of, versions
from benchmarks.report import PAGE, README, STORED, blocks, pages
from benchmarks.summary import IN_TABLES, SHOWN, summary
from benchmarks.targets import judged
from benchmarks.templating import PLACEHOLDER, TEMPLATES, filled

if TYPE_CHECKING:
    from pathlib import Path


def stored() -> dict[str, Any]:
    return json.loads(STORED.read_text("utf-8"))


def case(figures: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"title": "A case", "figures": figures, "tables": [], **more}


def chords(ours: list[float], celery: list[float]) -> dict[str, Any]:
    return case({"durable": Spread.of(ours).document(), "Celery": Spread.of(celery).document()})


@pytest.fixture
def copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the report write to copies of its files."""
    for name, original in (("PAGE", PAGE), ("README", README), ("STORED", STORED)):
        monkeypatch.setattr(report, name, tmp_path / name)
        (tmp_path / name).write_bytes(original.read_bytes())


def test_the_page_and_the_readme_are_generated_from_the_stored_results() -> None:
    made = pages(stored())
    assert set(re.findall(r"<!-- begin (\w+) -->", "".join(made.values()))) == {*blocks(stored()), *TEMPLATES}
    for path, text in made.items():
        assert path.read_text("utf-8") == text, f"run `python -m benchmarks.report {STORED}`"


def test_every_table_of_the_page_is_in_a_block() -> None:
    prose = re.sub(r"<!-- begin .*?<!-- end ", "", PAGE.read_text("utf-8"), flags=re.DOTALL)
    assert "|---" not in prose


def whole_run() -> dict[str, Any]:
    """Return one run of every published case, in which each figure of a template is 1,234."""
    cases = {name: case({}) for name in SHOWN} | stored()["cases"]
    for one in cases.values():
        one.pop("run", None)
    for placeholder in PLACEHOLDER.finditer("".join(TEMPLATES.values())):
        *parents, name = placeholder["path"].split("/")
        figures = cases[placeholder["case"]]["figures"]
        for parent in parents:
            figures = figures.setdefault(parent, {})
        figures[name] = 1_234
    return stored() | {"began": "2030-01-02 10:00", "cases": cases}


@pytest.mark.usefixtures("copies")
def test_a_whole_run_replaces_every_figure_and_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "whole.json"
    path.write_text(json.dumps(whole_run()))
    monkeypatch.setattr("sys.argv", ["report", str(path)])
    report.main()

    page, readme = report.PAGE.read_text("utf-8"), report.README.read_text("utf-8")
    assert re.findall(r"\d{4}-\d\d-\d\d", page) == ["2030-01-02"]
    assert "| Call to start | 1,234 |" in page
    assert "| Duration of `delay()`, ms | 1,234.0 | 1,234.0 |" in readme
    assert not re.search(rf"[{{}}]|{NOT_MEASURED}", page)


def test_a_template_waits_for_all_its_cases_and_names_a_missing_figure() -> None:
    share = {"limits-share": case({"whole limit": [1.0, 2.0, 9.0]})}
    assert filled(share) == {}
    text = filled(share | {f"limits-{name}": case({}) for name in ("parking", "passing", "middle")})["limits"]
    assert f"| 2.00 (1.00\N{EN DASH}9.00); {NOT_MEASURED}; {NOT_MEASURED} |" in text


def test_the_most_quoted_figures_are_published_from_three_rounds() -> None:
    cases = stored()["cases"]
    assert len(in_each_round(cases["steps-dbos"], "rates/outbox")) == 3
    for placeholder in PLACEHOLDER.finditer(TEMPLATES["headlines"]):
        assert len(in_each_round(cases[placeholder["case"]], placeholder["path"])) == 3


def test_the_page_shows_only_cases_that_exist() -> None:
    assert {one.name for one in CASES} >= SHOWN


def test_the_published_run_has_every_figure_and_its_tables_took_at_most_45_minutes() -> None:
    results = stored()
    assert NOT_MEASURED not in "".join(blocks(results).values())
    assert not results["quick"]
    assert sum(results["cases"][name]["seconds"] for name in IN_TABLES) <= 45 * 60


def test_a_run_with_a_failed_case_is_not_published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    results = stored()
    results["cases"]["chords"] = case({}, failed="TimeoutError")
    path = tmp_path / "results.json"
    path.write_text(json.dumps(results))
    monkeypatch.setattr(report, "PAGE", tmp_path / "page.md")
    monkeypatch.setattr("sys.argv", ["report", str(path)])
    with pytest.raises(SystemExit, match="lacks chords; a run with a failed case cannot be published"):
        report.main()


@pytest.mark.usefixtures("copies")
def test_a_partial_run_replaces_only_its_cases_and_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cases = {"chords": chords([1.0], [4.0]), "ticks": case({"ratio": 1})}
    cases["steps-temporal"] = case({})  # It is skipped if Temporal is not installed.
    path = tmp_path / "partial.json"
    path.write_text(json.dumps(stored() | {"began": "2030-01-02 10:00", "rounds": 1, "cases": cases}))
    monkeypatch.setattr("sys.argv", ["report", str(path)])
    report.main()

    page = report.PAGE.read_text("utf-8")
    assert "| Chord of 1,000 tasks, seconds | **1.00** | 4.00 | 0.25 |" in page
    assert "The figures of `chords` come from one run with at least 1 round of each case, on 2030-01-02" in page
    published = json.loads(report.STORED.read_text("utf-8"))
    assert published["began"] == stored()["began"]
    assert published["cases"] | {"chords": None} == stored()["cases"] | {"chords": None}

    monkeypatch.setattr("sys.argv", ["report", str(report.STORED)])
    report.main()
    assert report.PAGE.read_text("utf-8") == page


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
    table = summary({"batches": case({"batch": [100.0], "pgqueuer": [400.0]})})["batches"]
    assert "| Against PgQueuer | 100 | **400** | 0.25 |" in table
    assert f"| Against dramatiq | {NOT_MEASURED} |" in table


def test_absolute_figures_are_read_from_a_table_if_the_case_keeps_only_ratios() -> None:
    postgres = case({"delete": 4.0}, tables=[{"rows": [["delete", "1,000", "250"]]}])
    assert "| Deleting an observed row, ms | 1,000 | **250** | 4.00 |" in summary({"postgres": postgres})["events"]


@pytest.mark.parametrize("quick", [False, True])
def test_a_run_is_described_with_its_rounds_and_machine(*, quick: bool) -> None:
    machine = {"processor": "A", "memory": "8 GB", "system": "Linux", "disk": "ext4"}
    cases = {"chords": case({}), "sender": case({})}
    text = run_of({"began": "2026-01-01 10:00", "machine": machine, "rounds": 2, "quick": quick, "cases": cases})
    beginning = "The figures come from one run with at least 2 rounds of each case, on 2026-01-01: A; 8 GB; Linux; ext4"
    assert text.startswith(beginning)
    assert ("not representative" in text) == quick


def test_a_version_is_not_that_of_a_package_with_a_longer_name() -> None:
    contestants = {"outbox": {"version": "Celery 5.7.0"}, "peer": {"version": "celery-batches 0.11"}}
    assert versions({"cases": {}, "contestants": contestants}) == "Versions: Celery 5.7.0, celery-batches 0.11."


def test_print_shows_every_table_and_target_and_writes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("PAGE", "README", "STORED"):
        monkeypatch.setattr(report, name, tmp_path / name)
    monkeypatch.setattr("sys.argv", ["report", str(STORED), "--print"])
    report.main()
    printed, results = capsys.readouterr().out, stored()
    assert all(table["title"] in printed for one in results["cases"].values() for table in one["tables"])
    assert all(target["what"] in printed for target in judged(results["cases"]))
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
