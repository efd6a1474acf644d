"""Each import contract detects a violation. `make lint` checks the contracts themselves."""

from __future__ import annotations

import ast
import importlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from outbox_core._aliases import ALIASES

ROOT = Path(__file__).parents[2]
PACKAGES = ("outbox_core", "tasks")
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
CONTRACTS = [contract["id"] for contract in PYPROJECT["tool"]["importlinter"]["contracts"]]

VIOLATIONS = [
    ("postgres-in-one-place", "outbox_core/lifecycle/violation.py", "import psycopg"),
    ("layers", "outbox_core/domain/violation.py", "import outbox_core.ports"),
    ("layers", "outbox_core/domain/violation.py", "import outbox_core.adapters"),
    ("layers", "outbox_core/ports/violation.py", "import outbox_core.execution"),
    ("layers", "outbox_core/execution/violation.py", "import outbox_core.drain"),
    ("features-use-ports", "outbox_core/execution/violation.py", "import outbox_core.adapters.mongo"),
    ("layers", "outbox_core/adapters/violation.py", "import outbox_core.embedded"),
    ("layers", "outbox_core/adapters/violation.py", "import outbox_core.webhook"),
    ("layers", "outbox_core/webhook/violation.py", "import outbox_core.cli"),
    ("layers", "outbox_core/unplaced.py", ""),
    ("core-without-celery", "outbox_core/adapters/violation.py", "import celery"),
    ("core-without-celery", "outbox_core/embedded/violation.py", "import redis"),
    ("core-without-celery", "outbox_core/execution/violation.py", "from kombu import Queue"),
    ("core-without-celery", "outbox_core/execution/violation.py", "def late():\n    import tasks"),
    ("pure-domain", "outbox_core/domain/violation.py", "import pydantic"),
    (
        "observers-only-observe",
        "outbox_core/lifecycle/heartbeat.py",
        "from outbox_core.boards.cards import delete_card",
    ),
    ("mongo-in-one-place", "outbox_core/execution/violation.py", "import pymongo"),
    ("mongo-in-one-place", "outbox_core/embedded/violation.py", "from bson import ObjectId"),
    ("core-without-celery", "outbox_core/adapters/violation.py", "import beat_schedule"),
    ("pure-domain", "outbox_core/domain/violation.py", "import structlog"),
    ("tracing-in-one-place", "outbox_core/execution/violation.py", "from opentelemetry import trace"),
    ("tracing-in-one-place", "outbox_core/adapters/violation.py", "import opentelemetry.sdk"),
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


@pytest.mark.parametrize("former", ALIASES)
def test_a_former_module_path_gives_the_current_module(former):
    module = importlib.import_module(former)
    assert module is importlib.import_module(ALIASES[former])
    assert module.__spec__.name == ALIASES[former]
