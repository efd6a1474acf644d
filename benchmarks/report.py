"""Render results into docs/benchmarks.md, between its markers, and draw the plots.

    python -m benchmarks.report RESULTS.json [MORE.json …] [--drop a,b] [--keep] [--no-plots]

Several files are merged as one run on one machine; cases in later files replace earlier ones. Cases that no longer
exist, and those named by `--drop`, are left out. `--keep` saves the merged results as docs/benchmarks/results.json.
Text outside the markers is unchanged.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.cases.all import CASES
from benchmarks.targets import judged, table

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "benchmarks.md"
PLOTS = ROOT / "docs" / "benchmarks"
VENV = ROOT / ".bench" / "venv"
REQUIREMENTS = Path(__file__).with_name("requirements.txt")

PLOTS_OF = {
    "throughput": ("throughput", "scaling"),
    "latency": ("latency",),
    "appends": ("appends",),
    "drains": ("drains",),
    "history": ("history",),
}


def merged(parts: Sequence[dict[str, Any]], drop: Collection[str] = ()) -> dict[str, Any]:
    """Return several results as one. Each case keeps the start and the number of rounds of its own run."""
    whole: dict[str, Any] = {**parts[-1], "contestants": {}, "failures": {}}
    cases: dict[str, Any] = {}
    for part in parts:
        run = {name: part[name] for name in ("began", "rounds", "quick")}
        cases |= {name: run | case for name, case in part["cases"].items()}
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
    """Return the text of each block; `plots` are the names of those that were drawn."""
    return {
        "machine": _machine(results),
        "targets": _table(table(results["targets"]).document(), titled=False),
        "contestants": _contestants(results),
        "cases": "\n\n".join(_case(name, case, plots) for name, case in _sections(results).items()),
    }


def _sections(results: dict[str, Any]) -> dict[str, Any]:
    """Return one section per case or group. A group's tables are joined if they have the same title."""
    groups = {case.name: case.group for case in CASES}
    sections: dict[str, Any] = {}
    for name, case in results["cases"].items():
        section = sections.setdefault(groups.get(name) or name, {"title": case["title"], "tables": [], "remarks": []})
        run = _run(results | case)
        if run != _run(results) and run not in section["remarks"]:
            section["remarks"].append(run)
        if "failed" in case:
            section["remarks"].append(f"The case `{name}` failed: {case['failed']}")
        earlier = {made["title"]: made for made in section["tables"]}
        for made in case["tables"]:
            if made["title"] in earlier:
                earlier[made["title"]]["rows"] += made["rows"]
            else:
                section["tables"].append({**made, "rows": list(made["rows"])})
    return sections


def _run(run: dict[str, Any]) -> str:
    size = "**Quick** run (small sizes, not representative)" if run["quick"] else "Full run"
    rounds = "1 round" if run["rounds"] == 1 else f"{run['rounds']} rounds"
    return f"{size}, {rounds}, started {run['began']}."


def _machine(results: dict[str, Any]) -> str:
    lines = [f"- {name}: {value}" for name, value in results["machine"].items()]
    return "\n".join([_run(results), "", *lines])


def _contestants(results: dict[str, Any]) -> str:
    columns = ("contestant", "version", "durability", "batching", "notes")
    rows = [
        [name, *(facts.get(what, "") for what in ("version", "durability", "batching", "notes"))]
        for name, facts in results["contestants"].items()
    ]
    failed = [f"- {name} dropped out: {reason}" for name, reason in results["failures"].items()]
    made = {"title": "", "columns": list(columns), "rows": rows, "note": "\n".join(failed)}
    return _table(made, titled=False)


def _case(name: str, case: dict[str, Any], plots: Sequence[str]) -> str:
    parts = [f"### {case['title']}", *case["remarks"]]
    parts += [_table(one, titled=True) for one in case["tables"]]
    parts += [f"![{case['title']}](benchmarks/{plot}.svg)" for plot in PLOTS_OF.get(name, ()) if plot in plots]
    return "\n\n".join(parts)


def _table(made: dict[str, Any], *, titled: bool) -> str:
    lines = [_line(made["columns"]), _line(["---"] * len(made["columns"])), *(_line(row) for row in made["rows"])]
    title = [f"**{made['title']}**", ""] if titled else []
    note = ["", made["note"]] if made["note"] else []
    return "\n".join([*title, *lines, *note])


def _line(cells: Sequence[str]) -> str:
    escaped = (" ".join(cell.split()).replace("|", "\\|") for cell in cells)
    return f"| {' | '.join(escaped)} |"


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, nargs="+")
    parser.add_argument("--drop", default="", help="comma-separated cases whose figures are out of date")
    parser.add_argument("--keep", action="store_true", help="save the results as docs/benchmarks/results.json")
    parser.add_argument("--no-plots", action="store_true", help="do not redraw the plots")
    given = parser.parse_args()
    results = merged([json.loads(path.read_text("utf-8")) for path in given.results], given.drop.split(","))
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
    print(f"wrote {PAGE.relative_to(ROOT)}; {len(plots)} plots in {PLOTS.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
