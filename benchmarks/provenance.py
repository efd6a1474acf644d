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


def run_of(results: dict[str, Any]) -> str:
    """Describe the run and its machine."""
    minutes = round(sum(case.get("seconds", 0) for case in results["cases"].values()) / 60)
    rounds = f"{results['rounds']} round{'s' * (results['rounds'] > 1)}"
    machine = "; ".join(results["machine"][name] for name in ("processor", "memory", "system", "disk"))
    day = results["began"].split()[0]
    text = textwrap.fill(f"The figures come from one run of {rounds} and {minutes} minutes, on {day}: {machine}.", 120)
    return f"{text}\n\n{_QUICK}" if results["quick"] else text


def versions(results: dict[str, Any]) -> str:
    """List the versions of servers and peers, which the contestants' facts and the notes of tables name."""
    notes = [table["note"] for case in results["cases"].values() for table in case["tables"]]
    text = "\n".join([*(facts["version"] for facts in results["contestants"].values()), *notes])
    found = {name: re.findall(rf"(?<![\w-]){name} (\d+(?:\.\d+)+)", text, re.IGNORECASE) for name in _SOFTWARE}
    named = [f"{name} {' and '.join(sorted(set(numbers)))}" for name, numbers in found.items() if numbers]
    return textwrap.fill(f"Versions: {', '.join(named)}.", 120, break_on_hyphens=False) if named else ""
