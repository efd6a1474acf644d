"""The benchmark of started calls runs the manual's recipe."""

import ast

from tests.manual.programs import ROOT, programs_of


def body_of_convert_all(code):
    (function,) = [node for node in ast.parse(code).body if getattr(node, "name", "") == "convert_all"]
    return [ast.unparse(statement) for statement in function.body]


def test_the_benchmark_has_the_window_of_the_guide():
    (recipe,) = [code for code in programs_of("docs/how-to/several-things.md") if "def convert_all" in code]
    assert body_of_convert_all((ROOT / "benchmarks/window_app.py").read_text("utf-8")) == body_of_convert_all(recipe)
