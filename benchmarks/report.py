"""Publish a run between the markers of docs/benchmarks.md and README.md, and keep it as benchmarks/results.json.

    python -m benchmarks.report RESULTS.json [--print]

A run of only some cases replaces those cases and keeps the others. The page says which run each comes from.

`--print` changes no file. It prints every table of every case, the contestants' settings and the targets.
"""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path
from typing import Any

from benchmarks.bench import Table
from benchmarks.provenance import RUN_FIELDS, run_of, versions
from benchmarks.summary import SHOWN, summary
from benchmarks.targets import judged, table

PAGE = Path(__file__).parents[1] / "docs" / "benchmarks.md"
README = Path(__file__).parents[1] / "README.md"
STORED = Path(__file__).with_name("results.json")


def with_block(page: str, name: str, text: str) -> str:
    """Replace the text between a block's markers. Raises ValueError if the page has no such block."""
    begin, end = f"<!-- begin {name} -->", f"<!-- end {name} -->"
    before, found, rest = page.partition(begin)
    _, closed, after = rest.partition(end)
    if not found or not closed:
        raise ValueError(f"the page has no block {name!r}: {begin} … {end}")
    return f"{before}{begin}\n\n{text.strip()}\n\n{end}{after}"


def blocks(results: dict[str, Any]) -> dict[str, str]:
    """Return the text of each block."""
    return {**summary(results["cases"]), "machine": f"{run_of(results)}\n\n{versions(results)}"}


def pages(results: dict[str, Any]) -> dict[Path, str]:
    """Return the text of the page and of the README, with these results in their blocks."""
    texts = {path: path.read_text("utf-8") for path in (PAGE, README)}
    for name, text in blocks(results).items():
        path = README if name == "headlines" else PAGE
        texts[path] = with_block(texts[path], name, text)
    return texts


def complete(results: dict[str, Any]) -> str:
    """Return all tables, the contestants and the targets, for a terminal."""
    parts = [run_of(results)]
    for name, case in results["cases"].items():
        parts.append(f"== {name} failed: {case['failed']} ==" if "failed" in case else f"== {name} ==")
        parts += [Table(**made).text() for made in case["tables"]]
    parts.append("== Contestants ==")
    for name, facts in results["contestants"].items():
        parts.append("\n".join([name, *(f"  {what}: {value}" for what, value in facts.items() if value)]))
    parts += [f"{name} dropped out: {reason}" for name, reason in results["failures"].items()]
    parts.append(table(judged(results["cases"])).text())
    return "\n\n".join(parts)


def _merged(stored: dict[str, Any], results: dict[str, Any]) -> dict[str, Any]:
    """Return the stored results, updated with a partial run's published cases."""
    run = {name: results[name] for name in RUN_FIELDS}
    added = {name: {"run": run, **case} for name, case in results["cases"].items() if name in SHOWN}
    cases = stored["cases"] | added
    failures = {name: why for name, why in stored["failures"].items() if name not in results["contestants"]}
    return stored | {
        "cases": cases,
        "contestants": stored["contestants"] | results["contestants"],
        "failures": failures | results["failures"],
        "targets": judged(cases),
    }


def _was_skipped(case: dict[str, Any]) -> bool:
    """A case measures nothing if its peer is not installed."""
    return not case.get("figures") and "failed" not in case


def _read(path: Path) -> dict[str, Any]:
    try:
        results = json.loads(path.read_text("utf-8"))
    except (OSError, ValueError) as error:
        sys.exit(f"cannot read {path}: {error}")
    if not isinstance(results, dict) or not results.keys() >= {*RUN_FIELDS, "cases"}:
        sys.exit(f"{path} has no benchmark results; pass a file that `python -m benchmarks` wrote")
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path)
    parser.add_argument("--print", action="store_true", help="print all tables and the targets, and change no file")
    given = parser.parse_args()
    results = _read(given.results)
    if given.print:
        print(complete(results))
        return
    results["cases"] = {name: case for name, case in results["cases"].items() if not _was_skipped(case)}
    shown = SHOWN.intersection(results["cases"])
    if not shown:
        sys.exit(f"{given.results} has no case that the page shows; use --print to see its figures")
    if failed := sorted(name for name in shown if not results["cases"][name].get("figures")):
        sys.exit(f"{given.results} lacks {', '.join(failed)}; a run with a failed case cannot be published")
    if shown != SHOWN:
        results = _merged(_read(STORED), results)
    for path, text in pages(results).items():
        path.write_text(text, "utf-8")
    STORED.write_text(json.dumps(results, indent=1) + "\n", "utf-8")
    print(f"wrote {PAGE}, {README} and {STORED}")
    if kept := sorted(SHOWN - shown):
        print(f"not in this run, so their earlier figures remain: {', '.join(kept)}")


if __name__ == "__main__":
    main()
