"""`private_names` lists every private name of another library that the source uses, and no other."""

import ast
import re
import tomllib
from functools import lru_cache
from importlib import import_module, metadata

import pytest

from outbox_core.common.libraries import library_problem
from outbox_core.common.private_names import LIBRARIES, USES
from tests.architecture.structure import PACKAGES, ROOT

TABLE = ROOT / "outbox_core/common/private_names.py"
PRIVATE = re.compile(r"_[A-Za-z]\w*")
EXTENDED = ("celery", "kombu", "billiard", "amqp", "redis", "pymongo", "bson")

NOT_CHECKED = {
    **dict.fromkeys(
        ["_asdict", "_exit", "_field_defaults", "_fields", "_replace", "_socket", "_thread"], "Python documents it"
    ),
    **dict.fromkeys(["_children", "_filter_x_death_headers", "_get_custom_headers", "_protected"], "a refused header"),
    **dict.fromkeys(["_id", "_id_"], "MongoDB's"),
    "_discard_awaited_by": "a callback that is skipped if it occurs",
    **dict.fromkeys(
        ["_content", "_letters", "_limit", "_schedule", "_settings"], "the outbox's own, looked up by a string"
    ),
    "_INTERRUPTED": "psycopg's, which is extended only if it exists",
    "_termui_impl": "imported only by the type checker",
    "_orig_": "the start of the listed names of a crontab's fields",
}


def sources():
    files = [file for package in PACKAGES for file in (ROOT / package).rglob("*.py") if file != TABLE]
    return {file: file.read_text("utf-8") for file in files}


@lru_cache(maxsize=1)
def nodes(tree):
    """Return the nodes that can mention a private name, which are a small part of all."""
    kinds = (ast.Import, ast.ImportFrom, ast.ClassDef, ast.Subscript, ast.Compare, ast.Call)
    return [node for node in ast.walk(tree) if isinstance(node, kinds) or _name_of(node).startswith("_")]


def _name_of(node):
    fields = vars(node)
    return str(fields.get("attr") or fields.get("id") or fields.get("name") or "")


def listed():
    texts = (f"{uses.owner} {uses.attributes} {uses.in_code}" for uses in USES)
    return {name for text in texts for name in re.findall(r"\w+", text) if PRIVATE.fullmatch(name)}


def extended_names():
    """Return the private names that occur in the libraries whose classes the `internals` modules extend."""
    folders = [metadata.distribution("celery").locate_file(package) for package in EXTENDED]
    texts = (file.read_text("utf-8") for folder in folders for file in folder.rglob("*.py"))
    return {name for text in texts for name in re.findall(r"(?:\.|def )(_[A-Za-z]\w*)", text)}


def defined(tree):
    """Return the names that a module gives to its own functions, classes, variables and attributes."""
    names = set()
    for node in nodes(tree):
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name) | ast.Name(name, ast.Store()):
                names.add(name)
            case ast.Attribute(ast.Name("self"), name, ast.Store()):
                names.add(name)
    return names


def reached(tree):
    """Yield the attributes that a module uses on another object than `self`."""
    for node in nodes(tree):
        if isinstance(node, ast.Attribute) and _name_of(node.value) not in {"self", "cls"}:
            yield node.attr


def looked_up(tree):
    """Return the private names that a module imports from a library, or looks up by a string."""
    names = set()
    for node in nodes(tree):
        match node:
            case ast.Subscript(slice=ast.Constant(name)) | ast.Compare(ast.Constant(name), [ast.In() | ast.NotIn()]):
                names.add(name)
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr" | "delattr"), [_, name, *_]):
                names |= _strings(name)
            case ast.Call(ast.Attribute(attr="get" | "pop" | "object"), arguments):
                names |= {one.value for one in arguments if isinstance(one, ast.Constant)}
            case ast.ImportFrom(module, imported) if module.split(".")[0] not in PACKAGES:
                names |= {*module.split("."), *(one.name for one in imported)}
            case ast.Import(imported):
                names |= {part for one in imported for part in one.name.split(".")}
    return {name for name in names if PRIVATE.fullmatch(str(name))}


def _strings(tree):
    return {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def overridden(tree):
    """Yield what a module's classes take from their bases: calls through `super`, and members that nothing sets."""
    own = defined(tree)
    for node in nodes(tree):
        match node:
            case ast.Attribute(ast.Call(ast.Name("super")), name):
                yield name
            case ast.Attribute(ast.Name("self"), name) if name not in own:
                yield name
            case ast.ClassDef(body=body):
                yield from (one.target.id for one in body if isinstance(one, ast.AnnAssign) and one.value is None)
    used_on_self = {node.attr for node in nodes(tree) if isinstance(node, ast.Attribute)}
    methods = (one for node in nodes(tree) if isinstance(node, ast.ClassDef) for one in node.body)
    yield from (one.name for one in methods if isinstance(one, ast.FunctionDef) and one.name not in used_on_self)


def used(tree):
    """Return the private names that a module uses, and that may belong to another module."""
    return {name for name in (*reached(tree), *overridden(tree)) if PRIVATE.fullmatch(name)} | looked_up(tree)


def used_in_internals(tree):
    """Also count each string, and each attribute that is neither a method nor set by a constructor."""
    attributes = {node.attr for node in nodes(tree) if isinstance(node, ast.Attribute)}
    functions = [node for node in nodes(tree) if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    own = {one.name for one in functions}.union(*(defined(one) for one in functions if one.name == "__init__"))
    return used(tree) | set(filter(PRIVATE.fullmatch, _strings(tree) | (attributes - own)))


def test_every_private_name_of_a_library_that_the_source_uses_is_listed():
    """An attribute that the project also defines counts as its own, unless an `internals` module uses it."""
    own, elsewhere, in_internals, foreign = set(), set(), set(), set()
    for file, text in sources().items():
        tree = ast.parse(text)
        own |= defined(tree)
        foreign |= looked_up(tree)
        if "internals" in (file.stem, file.parent.name):
            in_internals |= used_in_internals(tree)
        else:
            elsewhere |= used(tree)
    foreign |= (in_internals & extended_names()) | ((in_internals | elsewhere) - own)
    unlisted = foreign - listed() - NOT_CHECKED.keys()
    names = sorted(name for name in unlisted if not name.startswith("_outbox"))
    assert not names, f"add to {TABLE.name}: {' '.join(names)}"


def test_every_listed_private_name_is_used():
    words = set(re.findall(r"\b_\w+", "\n".join(sources().values())))
    assert {
        name for name in listed() | NOT_CHECKED.keys() if name not in words and not name.startswith("_orig_")
    } == set()


@pytest.mark.parametrize(
    "code",
    [
        "pool._secret.clear()",
        "getattr(pool, '_secret', None)",
        "hasattr(pool, '_secret')",
        "vars(pool)['_secret'] = 1",
        "vars(pool).get('_secret')",
        "from pymongo import _secret",
        "import celery._secret",
        "class Client(MongoClient):\n def _secret(self): ...",
        "class Client(MongoClient):\n def close(self): self._secret()",
        "class Mixin:\n _secret: int",
    ],
)
def test_each_way_to_use_a_private_name_is_found(code):
    assert used(ast.parse(code)) == {"_secret"}


def test_the_installed_libraries_have_every_name_including_the_optional_ones():
    for uses in USES:
        import_module(uses.owner.partition(":")[0])
    assert library_problem() is None
    assert library_problem(*LIBRARIES) is None


def test_the_tested_versions_begin_at_the_declared_ones_and_include_the_locked_ones():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    declared = [
        *project["dependencies"],
        *(one for extra in project["optional-dependencies"].values() for one in extra),
    ]
    lowest = dict(re.findall(r"^([\w-]+)(?:\[\w+\])?>=([\d.]+)", "\n".join(declared), re.MULTILINE))
    locked = dict(re.findall(r"^([\w-]+)==(\d+\.\d+)", (ROOT / "requirements.lock").read_text(), re.MULTILINE))
    for library in LIBRARIES.values():
        assert library.lowest == lowest.get(library.name, library.lowest), library
        assert _numbers(locked[library.name]) <= _numbers(library.highest), library


def _numbers(version):
    return [int(number) for number in version.split(".")]
