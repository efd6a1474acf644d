"""Find the Python code of the manual, the docstrings and the examples."""

import ast
import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(r"^ *```python\n(.*?)^ *```$", re.DOTALL | re.MULTILINE)
_PATTERNS = ("README.md", "docs/**/*.md", "outbox_core/**/*.py", "examples/**/*.py")
_DELIBERATE_MISTAKES = "docs/reference/checks.md"


def programs_of(path):
    """Return the whole text of an example's file, or the Python blocks of any other file."""
    text = (ROOT / path).read_text("utf-8")
    if path.startswith("examples/"):
        return [text]
    return [textwrap.dedent(block) for block in _BLOCK.findall(text)]


def all_programs():
    """Yield the path of each program, its position in that file, and its syntax tree."""
    files = [file.relative_to(ROOT) for pattern in _PATTERNS for file in sorted(ROOT.glob(pattern))]
    for file in files:
        path = file.as_posix()
        is_hidden = any(part.startswith(".") for part in file.parts)
        is_generated = path.endswith("-api.md")  # Its examples are those of the docstrings.
        if not is_hidden and not is_generated and path != _DELIBERATE_MISTAKES:
            for position, code in enumerate(programs_of(path)):
                yield path, position, ast.parse(code)


def workflows():
    """Yield the path, the program's position and the name of each function that uses steps."""
    for path, position, tree in all_programs():
        for function in ast.walk(tree):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and _uses_steps(function):
                yield path, position, function.name


def _uses_steps(function):
    return any(isinstance(node, ast.Attribute) and node.attr == "step" for node in ast.walk(function))
