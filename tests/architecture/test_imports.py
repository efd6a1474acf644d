"""Each import contract detects a violation. `make lint` checks the contracts themselves."""

from __future__ import annotations

import ast
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import outbox_core

ROOT = Path(__file__).parents[2]
PACKAGES = ("outbox_core", "tasks")
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
CONTRACTS = [contract["id"] for contract in PYPROJECT["tool"]["importlinter"]["contracts"]]

VIOLATIONS = [
    ("layers", "outbox_core/common/violation.py", "import outbox_core.engine"),
    ("layers", "outbox_core/engine/violation.py", "import outbox_core.schema.steps"),
    ("layers", "outbox_core/engine/violation.py", "import outbox_core.events.model"),
    ("layers", "outbox_core/events/violation.py", "import outbox_core.tasks.store"),
    ("layers", "outbox_core/tasks/violation.py", "import outbox_core.workflows"),
    ("layers", "outbox_core/running/violation.py", "import outbox_core.observers"),
    ("layers", "outbox_core/tasks/violation.py", "import outbox_core.worker"),
    ("layers", "outbox_core/schema/violation.py", "import outbox_core.dev"),
    ("layers", "outbox_core/worker/violation.py", "import outbox_core.cli"),
    ("layers", "outbox_core/flower/violation.py", "import outbox_core.cli"),
    ("layers", "outbox_core/unplaced.py", ""),
    ("engine-alone", "outbox_core/engine/violation.py", "def late():\n    import celery"),
    ("outbox-without-celery", "outbox_core/schema/violation.py", "import celery"),
    ("outbox-without-celery", "outbox_core/engine/run/slice.py", "from kombu import Queue"),
    ("library-without-app", "outbox_core/dev/violation.py", "import redis"),
    ("library-without-app", "outbox_core/engine/violation.py", "def late():\n    import tasks"),
    ("library-without-app", "outbox_core/schema/violation.py", "import beat_schedule"),
    ("plain-features", "outbox_core/engine/model/violation.py", "import pydantic"),
    ("plain-features", "outbox_core/events/violation.py", "import structlog"),
    ("observers-only-observe", "outbox_core/observers/poll.py", "from outbox_core.boards.changes import change_card"),
    ("mongo-in-one-place", "outbox_core/worker/violation.py", "import pymongo"),
    ("mongo-in-one-place", "outbox_core/engine/keys/violation.py", "import pymongo"),
    ("mongo-in-one-place", "outbox_core/dev/violation.py", "from bson import ObjectId"),
    ("tracing-in-one-place", "outbox_core/engine/violation.py", "from opentelemetry import trace"),
    ("tracing-in-one-place", "outbox_core/telemetry/violation.py", "import opentelemetry.sdk"),
    ("postgres-in-one-place", "outbox_core/observers/violation.py", "import psycopg"),
]


def lint(folder: Path, *contracts: str) -> subprocess.CompletedProcess[str]:
    chosen = [word for contract in contracts for word in ("--contract", contract)]
    program = "import sys; from importlinter.cli import lint_imports_command; lint_imports_command()"
    return subprocess.run(
        [sys.executable, "-c", program, "--no-cache", *chosen, "pyproject.toml"],
        cwd=folder,
        # The copy, not the installed project.
        env={**os.environ, "PYTHONPATH": str(folder)},
        capture_output=True,
        text=True,
        check=False,
    )


def copy_of_the_tree(folder: Path) -> Path:
    ignored = shutil.ignore_patterns("__pycache__")
    for package in PACKAGES:
        shutil.copytree(ROOT / package, folder / package, ignore=ignored)
    shutil.copy(ROOT / "pyproject.toml", folder)
    return folder


def test_every_contract_has_a_violation_that_it_must_notice() -> None:
    assert {contract for contract, _, _ in VIOLATIONS} == set(CONTRACTS)


@pytest.mark.long
@pytest.mark.parametrize(("contract", "module", "text"), VIOLATIONS)
def test_a_violating_module_breaks_its_contract(contract: str, module: str, text: str, tmp_path: Path) -> None:
    tree = copy_of_the_tree(tmp_path)
    with (tree / module).open("a", encoding="utf-8") as file:
        file.write(f"{text}\n")
    done = lint(tree, contract)
    assert done.returncode != 0
    assert "BROKEN" in done.stdout, done.stdout + done.stderr


def imported(path: Path) -> set[str]:
    """The top-level names that a file imports anywhere in it."""
    names: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names.add((node.module or "").partition(".")[0])
    return names


def test_the_beat_schedule_is_data_and_imports_nothing_of_ours() -> None:
    """It is a module, and import-linter reads packages only."""
    assert imported(ROOT / "beat_schedule.py") & set(PACKAGES) == set()


@pytest.mark.parametrize("name", outbox_core.__all__)
def test_every_public_name_can_be_imported(name):
    assert getattr(outbox_core, name)
