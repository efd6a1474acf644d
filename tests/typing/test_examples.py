"""Every Python block of the README and the manual passes mypy and pyright.

A line that is wrong on purpose ends in "# A type error.", and must be reported. See blocks.py for undefined names.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.acceptance.stack import ROOT
from tests.typing.blocks import modules_of, pages

pytestmark = pytest.mark.long

MARK = "# A type error."
MANUAL = pages()
WRONG = {"wrong_page.md": Path(__file__).with_name("wrong_page.md.txt").read_text()}

PLACEHOLDERS = """
from typing import Any
def __getattr__(name: str) -> Any: ...
"""
MYPY_CONFIG = f"""
[mypy]
mypy_path = {ROOT}
cache_dir = {ROOT}/.mypy_cache/examples
check_untyped_defs = True
follow_imports = silent
disable_error_code = import-untyped

[mypy-celery,celery.app,celery.app.base]
follow_untyped_imports = True
"""
PYRIGHT_CONFIG = {
    "typeCheckingMode": "standard",
    "extraPaths": [str(ROOT)],
    # Celery's decorators have no types, so pyright treats their tasks as functions, which have no `delay`.
    "reportFunctionMemberAccess": False,
    # From Celery's source it infers that `delay` on a canvas may return None. mypy checks declared optional values.
    "reportOptionalMemberAccess": False,
}


def run(folder, *words):
    done = subprocess.run([sys.executable, "-m", *words], cwd=folder, capture_output=True, text=True, check=False)
    assert done.stdout.startswith("{"), done.stdout + done.stderr
    return done.stdout


def mypy(folder):
    (folder / "mypy.ini").write_text(MYPY_CONFIG)
    for found in map(json.loads, run(folder, "mypy", "--output=json", ".").splitlines()):
        if found["severity"] == "error":
            yield found["file"], found["line"], found["message"]


def pyright(folder):
    (folder / "pyrightconfig.json").write_text(json.dumps(PYRIGHT_CONFIG))
    report = json.loads(run(folder, "pyright", "--outputjson", "--pythonpath", sys.executable))
    for found in report["generalDiagnostics"]:
        if found["severity"] == "error":
            yield found["file"], found["range"]["start"]["line"] + 1, found["message"]


@pytest.fixture(scope="module", params=[mypy, pyright])
def errors(request, tmp_path_factory):
    """One checker's messages by page and line. It runs once for all pages, because it is slow to start."""
    folder = tmp_path_factory.mktemp("examples")
    (folder / "placeholders.py").write_text(PLACEHOLDERS)
    page_of = {}
    for page, text in (MANUAL | WRONG).items():
        for module, source in modules_of(page, text):
            (folder / f"{module}.py").write_text(source)
            page_of[module] = page
    return {(page_of[Path(file).stem], line): message for file, line, message in request.param(folder)}


def problems(texts, errors):
    for page, text in texts.items():
        for number, line in enumerate(text.splitlines(), 1):
            message = errors.get((page, number))
            if bool(message) != line.endswith(MARK):
                yield f"{page}:{number}: {message or 'expected a type error'}"


def test_the_examples_pass(errors):
    if found := list(problems(MANUAL, errors)):
        pytest.fail("\n".join(found), pytrace=False)


def test_exactly_the_wrong_lines_are_reported(errors):
    assert list(problems(WRONG, errors)) == []


def test_a_wrong_example_fails_with_its_page_and_line(errors):
    unmarked = {page: text.replace(MARK, "") for page, text in WRONG.items()}
    first = next(problems(unmarked, errors))
    assert first.startswith("wrong_page.md:5: ")
    assert "subjet" in first
