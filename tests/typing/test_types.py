"""mypy and pyright, in strict mode, check the calls of typed tasks, with and without celery-types."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.acceptance.stack import ROOT

pytestmark = pytest.mark.long

CALLS = Path(__file__).with_name("calls.py.txt").read_text()
WRONG = {number for number, line in enumerate(CALLS.splitlines(), 1) if line.endswith("# wrong")}


@pytest.fixture(scope="module")
def celery_types(tmp_path_factory):
    """Stubs in the project's own environment would change how its source is checked."""
    folder = tmp_path_factory.mktemp("typing")
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-compile", "--no-deps", "--target", folder]
    subprocess.run([*install, "celery-types"], check=True)
    return folder


def run(folder, paths, *words):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths)), "PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}
    argv = [sys.executable, "-m", *words]
    return subprocess.run(argv, cwd=folder, env=environment, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    "stubs", [(), pytest.param(("celery_types",), marks=pytest.mark.soak)], ids=["alone", "celery-types"]
)
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
def test_exactly_the_wrong_lines_are_reported(request, tmp_path, checker, stubs):
    (tmp_path / "calls.py").write_text(CALLS)
    paths = [ROOT, *map(request.getfixturevalue, stubs)]
    if checker == "mypy":
        output = run(tmp_path, paths, "mypy", "--strict", "calls.py")
    else:
        (tmp_path / "pyrightconfig.json").write_text(json.dumps({"typeCheckingMode": "strict"}))
        output = run(tmp_path, paths, "pyright", "--pythonpath", sys.executable, "calls.py")
    assert set(map(int, re.findall(r"calls\.py:(\d+):(?:\d+ -)? error", output))) == WRONG, output
