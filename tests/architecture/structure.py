"""Check the source's import cycles, the engine's floors, the use of other libraries' internals, and the tests' imports.

`make lint` runs this.
"""

import ast
import gc
import importlib
import re
import sys
from functools import cache
from pathlib import Path

import grimp

ROOT = Path(__file__).parents[2]
PACKAGES = ("outbox_core", "tasks")
LIBRARIES = ("celery", "kombu", "billiard", "pymongo", "bson")
INTERNALS = (
    "outbox_core.tasks.internals",
    "outbox_core.worker.celery.internals",
    "outbox_core.engine.mongo.internals",
    "outbox_core.postgres.internals",
)
MAX_CYCLE = 3
ENGINE = "outbox_core.engine."
FLOORS = ("model", "store", "work", "dispatch")
FLOOR_OF_FOLDER = {
    **dict.fromkeys(("mongo", "store"), "store"),
    **dict.fromkeys(("run", "settle", "claiming"), "work"),
    **dict.fromkeys(("model", "limits", "keys", "pauses", "telemetry", "workflows"), "model"),
    "dispatch": "dispatch",
    "engine": "work",
}
UPWARD_IMPORTS = {
    ("mongo.transactions", "run.replaying"),
    ("mongo.write_checks", "run.batch_writes"),
    ("mongo.write_checks", "run.replaying"),
}
"""These read the context variables of the running task."""
PYTHONS_OWN = {"_replace", "_asdict", "_fields", "_exit", "_bootstrap", "_current_frames"}
_PLAIN_NODES = {ast.Name, ast.Load, ast.Store, ast.Constant, ast.arg, ast.Expr, ast.Subscript, ast.keyword}


def cycles(imports):
    """Return the groups of modules that import each other, directly or not."""
    reached = {}
    for start in imports:
        seen, stack = set(), [start]
        while stack:
            new = imports[stack.pop()] - seen
            seen |= new
            stack += new
        reached[start] = seen
    groups = {frozenset(one for one in seen if start in reached[one]) for start, seen in reached.items()}
    return sorted(sorted(group) for group in groups if len(group) > 1)


def cycle_faults(imports):
    for cycle in cycles(imports):
        if len({module.rpartition(".")[0] for module in cycle}) > 1:
            yield f"an import cycle spans several packages: {', '.join(cycle)}"
        elif len(cycle) > MAX_CYCLE:
            yield f"an import cycle has more than {MAX_CYCLE} files: {', '.join(cycle)}"


def floor_of(module, packages):
    """Return a module's floor, which its innermost folder decides. Raises KeyError for a folder without a floor."""
    folder = module if module in packages else module.rpartition(".")[0]
    return FLOOR_OF_FOLDER[folder.rpartition(".")[2]]


def floor_faults(imports):
    packages = {module.rpartition(".")[0] for module in imports}
    floors = {module: floor_of(module, packages) for module in imports if module.startswith(ENGINE)}
    for module, floor in sorted(floors.items()):
        for imported in sorted(imports[module] & floors.keys()):
            is_listed = (module.removeprefix(ENGINE), imported.removeprefix(ENGINE)) in UPWARD_IMPORTS
            if FLOORS.index(floors[imported]) > FLOORS.index(floor) and not is_listed:
                yield f"{module} is on the floor {floor!r}, and may not import {imported} from {floors[imported]!r}"


def source_imports():
    """Include imports for types and inside functions. The package loads its names lazily."""
    graph = grimp.build_graph(*PACKAGES, cache_dir=None)
    modules = graph.modules - {"outbox_core"}
    return {module: graph.find_modules_directly_imported_by(module) & modules for module in modules}


@cache
def library_names():
    """Return the private names that the libraries define or use."""
    folders = [Path(importlib.import_module(name).__file__).parent for name in LIBRARIES]
    texts = (file.read_text("utf-8") for folder in folders for file in folder.rglob("*.py"))
    return {name for text in texts for name in re.findall(r"(?:\.|def |class )(_[a-z]\w*)", text)} - PYTHONS_OWN


@cache
def _nodes(tree):
    """Return a module's nodes, except the most common ones, which no check needs."""
    return [node for node in ast.walk(tree) if type(node) not in _PLAIN_NODES]


def defined_names(tree):
    """Return the names of a module's functions, and of the attributes that its classes set."""
    names = set()
    for node in _nodes(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.AnnAssign(target=ast.Name(name)):
                names.add(name)
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return names


def internals_used(tree, own_names):
    """Yield the line and a description of each private name and patch of a library in a module."""
    imported = {}
    for node in _nodes(tree):
        if isinstance(node, ast.ImportFrom) and node.module.split(".")[0] in {*LIBRARIES, "outbox_core"}:
            imported |= {one.asname or one.name: (node.module, one.name) for one in node.names}
        elif isinstance(node, ast.Import):
            imported |= {name: (name, "") for one in node.names if (name := one.name.split(".")[0]) in LIBRARIES}
    libraries = {name for name, (module, _) in imported.items() if module.split(".")[0] in LIBRARIES}
    foreign = library_names() - own_names
    for node in _nodes(tree):
        match node:
            case ast.Attribute(attr=name) if name in foreign:
                yield node.lineno, name
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), [_, ast.Constant(name), *_]) if name in foreign:
                yield node.lineno, name
            case ast.alias(name) if name in libraries and name.startswith("_"):
                yield node.lineno, name
            case ast.Assign(targets, value):
                yield from ((node.lineno, "a patch") for one in targets if _is_patch(one, value, libraries))
            case ast.ClassDef(bases=bases, body=body):
                inherited = _inherited_names(bases, imported)
                yield from ((one.lineno, one.name) for one in body if getattr(one, "name", "") in inherited)


def _is_patch(target, value, libraries):
    """A patch assigns to a library's object, or replaces an attribute by a wrapper around itself."""
    root = target
    while isinstance(root, ast.Attribute | ast.Subscript):
        root = root.value
    if root is target:
        return False
    is_partial = isinstance(value, ast.Call) and ast.unparse(value.func) == "partial"
    wraps_itself = is_partial and ast.unparse(target) in map(ast.unparse, value.args)
    return wraps_itself or getattr(root, "id", "") in libraries


def _inherited_names(bases, imported):
    names = set()
    for base in bases:
        first, *rest = ast.unparse(base).split(".")
        module, name = imported.get(first, ("", ""))
        if module in INTERNALS or module.split(".")[0] in LIBRARIES:
            names.update(dir(_resolved(module, [name, *rest])))
    return names & library_names()


def _resolved(module, names):
    value = importlib.import_module(module)
    for name in filter(None, names):
        value = getattr(value, name, None) or importlib.import_module(f"{value.__name__}.{name}")
    return value


def is_internals(file):
    """Return whether a path from the root is one of the `internals` modules, or is in such a package."""
    return any(".".join(path.parts) in INTERNALS for path in (file.with_suffix(""), file.parent))


def internals_faults():
    files = [file.relative_to(ROOT) for package in PACKAGES for file in sorted((ROOT / package).rglob("*.py"))]
    others = [file for file in files if not is_internals(file)]
    trees = {file: ast.parse((ROOT / file).read_text("utf-8")) for file in others}
    own_names = set().union(*map(defined_names, trees.values()))
    for file, tree in trees.items():
        for line, what in sorted(set(internals_used(tree, own_names))):
            yield f"{file}:{line}: {what} belongs in one of {', '.join(INTERNALS)}"


def imported_tests(tree):
    """Yield the line and the name of each test file that a module imports."""
    for node in _nodes(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if getattr(node, "module", None) else ""
            for name in (prefix + one.name for one in node.names):
                if getattr(node, "level", 0) or name.startswith(("tests.", "test_")):
                    yield from ((node.lineno, part) for part in name.split(".") if part.startswith("test_"))


def shared_test_faults():
    for file in sorted((ROOT / "tests").rglob("*.py")):
        text = file.read_text("utf-8")
        if re.search(r"^\s*(from|import) (.*|.*\([^)]*)\btest_", text, re.MULTILINE):  # Parsing every file is slow.
            for line, name in sorted(set(imported_tests(ast.parse(text)))):
                yield f"{file.relative_to(ROOT)}:{line}: move what this imports from {name} to a support module"


if __name__ == "__main__":
    gc.disable()  # It would scan the syntax trees again and again.
    graph = source_imports()
    sys.exit("\n".join([*cycle_faults(graph), *floor_faults(graph), *internals_faults(), *shared_test_faults()]) or 0)
