"""Where results come from: their run, their machine and the contestants' versions."""

from __future__ import annotations

import re
import textwrap
from typing import Any

_SOFTWARE = (
    "MongoDB", "PostgreSQL", "Valkey", "Celery", "django-celery-outbox", "DBOS", "celery-batches", "dramatiq",
    "PgQueuer", "taskiq", "arq",
)  # fmt: skip
_QUICK = "**This was a quick run. Its sizes are smaller than stated, and its figures are not representative.**"

RUN_FIELDS = ("machine", "began", "rounds", "quick")
"""What describes a run. A case that was published from another run keeps these under `run`."""


def runs(results: dict[str, Any]) -> list[dict[str, Any]]:
    """Split the results into the runs that they come from, the one with the most cases first."""
    found: dict[str, dict[str, Any]] = {}
    for name, case in results["cases"].items():
        origin = case.get("run", results)
        run = found.setdefault(origin["began"], {**origin, "cases": {}})
        run["cases"][name] = case
    return sorted(found.values(), key=lambda run: -len(run["cases"]))


def run_of(results: dict[str, Any]) -> str:
    """Describe each run and its machine, and name the cases that are not from the main run."""
    main, *others = runs(results) or [results]
    subject = "Except as stated below, the figures" if others else "The figures"
    paragraphs = [_describe(subject, main)]
    for run in others:
        names = ", ".join(f"`{name}`" for name in run["cases"])
        paragraphs.append(_describe(f"The figures of {names}", run))
    return "\n\n".join(paragraphs)


def _describe(subject: str, run: dict[str, Any]) -> str:
    rounds = f"{run['rounds']} round{'s' * (run['rounds'] > 1)}"
    machine = "; ".join(run["machine"][name] for name in ("processor", "memory", "system", "disk"))
    day = run["began"].split()[0]
    sentence = f"{subject} come from one run with at least {rounds} of each case, on {day}: {machine}."
    text = textwrap.fill(sentence, 120, break_on_hyphens=False)
    return f"{text}\n\n{_QUICK}" if run["quick"] else text


def versions(results: dict[str, Any]) -> str:
    """List the versions of servers and peers, which the contestants' facts and the notes of tables name."""
    notes = [table["note"] for case in results["cases"].values() for table in case["tables"]]
    text = "\n".join([*(facts["version"] for facts in results["contestants"].values()), *notes])
    found = {name: re.findall(rf"(?<![\w-]){name} (\d+(?:\.\d+)+)", text, re.IGNORECASE) for name in _SOFTWARE}
    named = [f"{name} {' and '.join(sorted(set(numbers)))}" for name, numbers in found.items() if numbers]
    return textwrap.fill(f"Versions: {', '.join(named)}.", 120, break_on_hyphens=False) if named else ""
