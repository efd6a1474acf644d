"""Where results come from: their runs, their machines and the contestants' versions."""

from __future__ import annotations

import re
import textwrap
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

_SOFTWARE = (
    "MongoDB", "PostgreSQL", "Valkey", "Celery", "django-celery-outbox", "DBOS", "PgQueuer", "graphile-worker",
    "faststream-outbox", "dramatiq", "Procrastinate", "Agenda",
)  # fmt: skip
_QUICK = "**A quick run is included. Its sizes are smaller than stated, and its figures are not representative.**"


def run_of(case: dict[str, Any]) -> str:
    """Describe the run that measured a case of merged results."""
    size = "Quick run (small sizes, not representative)" if case["quick"] else "Full run"
    machine = [f"  {name}: {value}" for name, value in (case["machine"] or {"machine": "not recorded"}).items()]
    return "\n".join([f"{size}, {_counted([case['rounds']], 'round')}, started {case['began']}.", *machine])


def hardware(cases: Collection[dict[str, Any]]) -> str:
    """Describe the runs and the machines of these cases of merged results, in Markdown."""
    if not cases:
        return "Nothing was measured."
    runs = {case["began"]: case for case in sorted(cases, key=lambda case: str(case["began"]))}
    days = " to ".join(_extremes(began.split()[0] for began in runs))
    rounds = _counted([case["rounds"] for case in cases], "round")
    lines = [f"The figures come from {_counted([len(runs)], 'run')} of {rounds} ({days}) on:", ""]
    # Disk timings and load differ between the runs of one machine, so its latest run describes it.
    known = [run["machine"] for run in runs.values() if run["machine"]]
    machines = {(one["processor"], one["memory"], one["system"]): one["disk"] for one in known}
    lines += [f"- {'; '.join(machine)}; {disk}" for machine, disk in machines.items()]
    if unknown := len(runs) - len(known):
        lines.append(f"- unrecorded hardware ({_counted([unknown], 'run')})")
    if any(case["quick"] for case in cases):
        lines += ["", _QUICK]
    return "\n".join(lines)


def versions(results: dict[str, Any]) -> str:
    """List the versions of servers and peers, which the contestants' facts and the notes of tables name."""
    notes = [table["note"] for case in results["cases"].values() for table in case["tables"]]
    text = "\n".join([*(facts["version"] for facts in results["contestants"].values()), *notes])
    named = []
    for name in _SOFTWARE:
        # Packages are named in lower case, but `mongodb` is Node's driver and not the server.
        flags = re.NOFLAG if name == "MongoDB" else re.IGNORECASE
        if found := re.findall(rf"(?<![\w-]){name} (\d+(?:\.\d+)+)", text, flags):
            named.append(f"{name} {' and '.join(sorted(set(found)))}")
    return textwrap.fill(f"Versions: {', '.join(named)}.", 120, break_on_hyphens=False) if named else ""


def _extremes(values: Iterable[Any]) -> list[str]:
    ordered = sorted(values)
    return list(dict.fromkeys([str(ordered[0]), str(ordered[-1])]))


def _counted(counts: Collection[int], noun: str) -> str:
    return f"{' to '.join(_extremes(counts))} {noun}{'s' if max(counts) > 1 else ''}"
