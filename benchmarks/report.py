"""Render results into docs/benchmarks.md, between its markers, and draw its plot.

    python -m benchmarks.report RESULTS.json [MORE.json …] [--drop a,b] [--keep] [--no-plots]
    python -m benchmarks.report RESULTS.json [MORE.json …] [--drop a,b] --print

The page shows a selection of the results, and its text outside the markers is unchanged. `--print` changes no file: it
prints every table of every case, the contestants' settings and the targets.

Several files are merged: cases in later files replace earlier ones, and each keeps the date and machine of its own run.
Cases that no longer exist, and those named by `--drop`, are left out. `--keep` saves the merged results as
docs/benchmarks/results.json.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.bench import Table
from benchmarks.cases.all import CASES
from benchmarks.provenance import hardware, run_of, versions
from benchmarks.summary import SHOWN, summary
from benchmarks.targets import judged, table

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "benchmarks.md"
PLOTS = ROOT / "docs" / "benchmarks"
VENV = ROOT / ".bench" / "venv"
REQUIREMENTS = Path(__file__).with_name("requirements.txt")


def merged(parts: Sequence[dict[str, Any]], drop: Collection[str] = ()) -> dict[str, Any]:
    """Return several results as one. Each case keeps the start, the number of rounds and the machine of its own run."""
    whole: dict[str, Any] = {**parts[-1], "contestants": {}, "failures": {}}
    cases: dict[str, Any] = {}
    for part in parts:
        run = {name: part[name] for name in ("began", "rounds", "quick")}
        for name, case in part["cases"].items():
            # A file's machine is that of its last run. A case from an earlier run may have no record of its own.
            is_last_run = case.get("began", part["began"]) == part["began"]
            cases[name] = run | {"machine": part["machine"] if is_last_run else None} | case
        for name in ("contestants", "failures"):
            whole[name] |= part.get(name, {})
    whole["cases"] = {case.name: cases[case.name] for case in CASES if case.name in cases and case.name not in drop}
    whole["quick"] = any(case["quick"] for case in whole["cases"].values())
    figures = json.dumps([case["figures"] for case in whole["cases"].values()])
    whole["contestants"] = {name: facts for name, facts in whole["contestants"].items() if json.dumps(name) in figures}
    whole["targets"] = judged(whole["cases"])
    return whole


def with_block(page: str, name: str, text: str) -> str:
    """Replace the text between a block's markers. Raises ValueError if the page has no such block."""
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    before, found, rest = page.partition(begin)
    _, closed, after = rest.partition(end)
    if not found or not closed:
        raise ValueError(f"the page has no block {name!r}: {begin} … {end}")
    return f"{before}{begin}\n\n{text.strip()}\n\n{end}{after}"


def blocks(results: dict[str, Any], plots: Sequence[str]) -> dict[str, str]:
    """Return the text of each block for merged results; `plots` are the names of those that were drawn."""
    found = summary(results["cases"])
    if "throughput" in plots and results["cases"].get("throughput", {}).get("figures"):
        found["queues"] += "\n\n![Throughput of every variant](benchmarks/throughput.svg)"
    shown = [case for name, case in results["cases"].items() if name in SHOWN and case["figures"]]
    return {**found, "machine": f"{hardware(shown)}\n\n{versions(results)}"}


def complete(results: dict[str, Any]) -> str:
    """Return all tables of merged results, the contestants and the targets, for a terminal."""
    parts = []
    for section in _sections(results).values():
        parts.append("\n".join([f"== {section['title']} ==", *dict.fromkeys(section["remarks"])]))
        parts += [Table(**made).text() for made in section["tables"]]
    parts.append("== Contestants ==")
    for name, facts in results["contestants"].items():
        parts.append("\n".join([name, *(f"  {what}: {value}" for what, value in facts.items() if value)]))
    parts += [f"{name} dropped out: {reason}" for name, reason in results["failures"].items()]
    parts.append(table(results["targets"]).text())
    return "\n\n".join(parts)


def _sections(results: dict[str, Any]) -> dict[str, Any]:
    """Return one section per case or group. A group's tables are joined if they have the same title."""
    groups = {case.name: case.group for case in CASES}
    sections: dict[str, Any] = {}
    for name, case in results["cases"].items():
        section = sections.setdefault(groups.get(name) or name, {"title": case["title"], "tables": [], "remarks": []})
        section["remarks"].append(run_of(case))
        if "failed" in case:
            section["remarks"].append(f"The case {name} failed: {case['failed']}")
        earlier = {made["title"]: made for made in section["tables"]}
        for made in case["tables"]:
            if made["title"] in earlier:
                earlier[made["title"]]["rows"] += made["rows"]
            else:
                section["tables"].append({**made, "rows": list(made["rows"])})
    return sections


def draw(results: Path) -> list[str]:
    """Draw the plots, using a separate virtual environment, and return their names."""
    python = VENV / "bin" / "python"
    if not python.exists():
        subprocess.run([sys.executable, "-m", "venv", str(VENV)], check=True)
    pip = [str(python), "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "-r", str(REQUIREMENTS)], check=True)
    PLOTS.mkdir(exist_ok=True)
    for old in PLOTS.glob("*.svg"):
        old.unlink()
    subprocess.run([str(python), str(Path(__file__).with_name("plots.py")), str(results), str(PLOTS)], check=True)
    return [path.stem for path in PLOTS.glob("*.svg")]


def _read(path: Path) -> dict[str, Any]:
    try:
        results = json.loads(path.read_text("utf-8"))
    except (OSError, ValueError) as error:
        sys.exit(f"cannot read {path}: {error}")
    if not isinstance(results, dict) or not results.keys() >= {"machine", "began", "rounds", "quick", "cases"}:
        sys.exit(f"{path} has no benchmark results; pass a file that `python -m benchmarks` wrote")
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--drop", default="", help="comma-separated cases whose figures are out of date")
    output = parser.add_mutually_exclusive_group()
    output.add_argument("--keep", action="store_true", help="save the results as docs/benchmarks/results.json")
    output.add_argument("--print", action="store_true", help="print all tables and the targets, and change no file")
    parser.add_argument("--no-plots", action="store_true", help="do not redraw the plots")
    given = parser.parse_args()
    results = merged([_read(path) for path in given.results], given.drop.split(","))
    if given.print:
        print(complete(results))
        return
    whole = ROOT / ".bench" / "rendered.json"
    whole.parent.mkdir(exist_ok=True)
    whole.write_text(json.dumps(results, indent=1) + "\n", "utf-8")
    plots = [path.stem for path in PLOTS.glob("*.svg")] if given.no_plots else draw(whole)
    page = PAGE.read_text("utf-8")
    for name, text in blocks(results, plots).items():
        page = with_block(page, name, text)
    PAGE.write_text(page, "utf-8")
    if given.keep:
        (PLOTS / "results.json").write_text(whole.read_text("utf-8"), "utf-8")
    print(f"wrote {PAGE.relative_to(ROOT)}; plots in {PLOTS.relative_to(ROOT)}: {', '.join(plots) or 'none'}")


if __name__ == "__main__":
    main()
