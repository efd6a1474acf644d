"""The benchmark neither invents lost jobs nor hides a failed case."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import __main__ as runner
from benchmarks.bench import Case, Outcome
from benchmarks.contestant import Ledger
from benchmarks.ledger import FOLDER, UNBUFFERED

KILLED = """
import os
from benchmarks import ledger
ledger.FLUSH_S = 60
for number in range(200):
    ledger.count(number)
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize(("unbuffered", "recorded"), [(False, 0), (True, 200)])
def test_only_an_unbuffered_ledger_survives_a_kill(tmp_path, monkeypatch, unbuffered, recorded):
    monkeypatch.setenv(FOLDER, str(tmp_path))
    if unbuffered:
        monkeypatch.setenv(UNBUFFERED, "1")
    assert subprocess.call([sys.executable, "-c", KILLED], cwd=Path(__file__).parents[2]) == -9
    assert len(Ledger(tmp_path).read().counts) == recorded


@pytest.mark.parametrize(("wanted", "measured"), [("pair", ["one", "two"]), ("two,three", ["two", "three"])])
def test_cases_are_selected_by_group_or_by_name(tmp_path, monkeypatch, wanted, measured):
    groups = {"one": "pair", "two": "pair", "three": ""}
    cases = [Case(name, name, lambda _: Outcome({}, []), group) for name, group in groups.items()]
    monkeypatch.setattr(runner, "CACHE", tmp_path)
    monkeypatch.setattr(runner, "CASES", cases)
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--cases", wanted, "--out", str(tmp_path / "out.json")])
    runner.main()
    assert list(json.loads((tmp_path / "out.json").read_text())["cases"]) == measured


@pytest.mark.parametrize(("options", "measured"), [([], ["chords"]), (["--all"], ["chords", "other"])])
def test_only_the_published_cases_run_by_default(tmp_path, monkeypatch, options, measured):
    monkeypatch.setattr(runner, "CACHE", tmp_path)
    monkeypatch.setattr(runner, "CASES", [Case(name, name, lambda _: Outcome({}, [])) for name in ("chords", "other")])
    monkeypatch.setattr(sys, "argv", ["benchmarks", *options, "--out", str(tmp_path / "out.json")])
    runner.main()
    assert list(json.loads((tmp_path / "out.json").read_text())["cases"]) == measured


def test_a_failed_case_fails_the_run_after_writing_its_results(tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "CACHE", tmp_path)
    monkeypatch.setattr(runner, "CASES", [Case("broken", "Broken", lambda _: 1 / 0)])
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--all", "--out", str(tmp_path / "out.json")])
    with pytest.raises(SystemExit, match="failed: broken"):
        runner.main()
    assert "ZeroDivisionError" in (tmp_path / "out.json").read_text()
