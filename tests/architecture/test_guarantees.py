"""The ids of tests/GUARANTEES.md match the tests' marks, and back every promise of the manual."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from pathlib import Path

import pytest

from tests.promises import guaranteed

ROOT = Path(__file__).parents[2]
OWN_SECTION = r"^#+ Guarantees$.*?(?=^#|\Z)"


def marks(name: str) -> dict[str, set[str]]:
    """Every argument of a mark, and the test files that it stands in."""
    found: dict[str, set[str]] = defaultdict(set)
    for path in sorted([*(ROOT / "tests").rglob("test_*.py"), *(ROOT / "tests").rglob("*_contract.py")]):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == f"pytest.mark.{name}":
                for argument in node.args:
                    assert isinstance(argument, ast.Constant), f"{path}: a mark names its ids"
                    found[str(argument.value)].add(path.name)
    return found


@pytest.mark.parametrize(
    ("page", "section"),
    [
        ("guarantees.md", r"^## .*(?=^## What is not promised)"),
        ("events/lifecycle.md", OWN_SECTION),
        ("events/bots.md", OWN_SECTION),
    ],
    ids=["tasks", "observers", "bots"],
)
def test_every_promise_in_the_manual_names_guarantees_that_exist(page: str, section: str) -> None:
    (promised,) = re.findall(section, (ROOT / "docs" / page).read_text("utf-8"), re.MULTILINE | re.DOTALL)
    promises = re.findall(r"^(?:\d+\.|[-*]) .*(?:\n +.*)*", promised, re.MULTILINE)
    assert promises
    known = set(guaranteed(ROOT))
    for promise in promises:
        ids = set(" ".join(re.findall(r"<!--(.*?)-->", promise, re.DOTALL)).split())
        assert ids, f"names no guarantee: {promise}"
        assert ids <= known, f"names an unknown guarantee: {promise}"


@pytest.mark.long
def test_every_guarantee_has_a_test_and_every_marked_id_is_a_guarantee() -> None:
    written, marked = guaranteed(ROOT), marks("promise")
    assert sorted(written) == sorted(set(written)), "an id stands twice"
    assert {"without a test": set(written) - set(marked), "not written down": set(marked) - set(written)} == {
        "without a test": set(),
        "not written down": set(),
    }
