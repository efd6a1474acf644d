"""Each file of the engine has a test file of its own name, or a row in tests/engine/README.md."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
SOURCE = TESTS.parent / "outbox_core"
FILE = re.compile(r"`([^`]+)`")


def rows():
    """Yield each source file that the tables name, with its test files."""
    for section in (TESTS / "engine" / "README.md").read_text("utf-8").split("\n## ")[1:]:
        folder = SOURCE / FILE.match(section)[1]
        for sources, tests in re.findall(r"^\| (`.*?) \|(.*)\|$", section, re.MULTILINE):
            for name in FILE.findall(sources):
                yield folder / name, [TESTS / test for test in FILE.findall(tests)]


def has_own_test(source):
    return (TESTS / source.relative_to(SOURCE)).with_name(f"test_{source.name}").is_file()


def test_each_file_of_the_engine_has_its_own_test_file_or_a_row():
    sources = {path for path in (SOURCE / "engine").rglob("*.py") if path.name != "__init__.py"}
    listed = {source for source, tests in rows() if tests}
    assert sources
    assert sorted(source for source in sources - listed if not has_own_test(source)) == []


def test_the_rows_name_files_that_exist():
    assert [path for source, tests in rows() for path in (source, *tests) if not path.is_file()] == []
