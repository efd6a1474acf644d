"""The public API accepts everything that the last release's did, as far as signatures show. Uses griffe."""

import pkgutil
from pathlib import Path

import griffe
import pytest

from tests.acceptance.last_release import extract_release
from tests.acceptance.stack import ROOT

PUBLIC = {
    "common.limits": ["Limits"],
    "dev": None,
    "django.backend": ["OutboxBackend"],
    "errors": None,
    "operations.tasks.query": ["TaskQuery"],
    "pytest_plugin": None,
    "settings": ["Settings"],
    "tasks.protocols": ["TaskSteps", "AsyncTaskSteps"],
    "tasks.steps.api": ["Steps", "AsyncSteps"],
    "testing": None,
    "webhook": None,
}
"""What users import from other modules than the package, or get from a call. None is all that a module exports."""

MOVED = {"tasks.steps.api": "workflows.api"}
"""The modules of the last release whose classes users only get from a call, and their present names."""

ANNOUNCED = [
    "outbox_core.outbox.Outbox.from_settings: Parameter was removed",
    "outbox_core.outbox.Outbox.from_settings: Parameter was removed",
    "outbox_core.wiring.Wiring.__init__: Parameter was removed",
]
"""The breaks that the changelog lists for the next release."""


class Members(dict):
    """A package's members. A submodule is parsed when it is first needed, because most define nothing public."""

    def __init__(self, package):
        super().__init__(package.members)
        self._package = package

    def __missing__(self, name):
        if not (file := source_of(self._package, name)):
            raise KeyError(name)
        self[name] = parsed(name, file, self._package.modules_collection, self._package)
        griffe.DataclassesExtension().on_package(pkg=self[name])  # It adds the generated constructors.
        return self[name]


def source_of(package, name):
    folder = package.filepath.parent
    return next(filter(Path.exists, [folder / name / "__init__.py", folder / f"{name}.py"]), None)


def with_submodules(module):
    if isinstance(module.members, Members):
        for found in pkgutil.iter_modules([str(module.filepath.parent)]):
            with_submodules(module[found.name])
    return module


def parsed(name, file, modules, parent=None):
    module = griffe.visit(name, file, file.read_text("utf-8"), parent=parent, modules_collection=modules)
    if file.name == "__init__.py":
        module.members = Members(module)
        for shadowed in [one for one in module.members if source_of(module, one)]:
            del module.members[shadowed]
    return module


def load(folder):
    modules = griffe.ModulesCollection()
    modules["outbox_core"] = parsed("outbox_core", folder / "outbox_core/__init__.py", modules)
    return modules["outbox_core"]


def exported(module):
    return [name for name, member in with_submodules(module).members.items() if member.is_public]


def public_paths(package):
    """The package imports its names lazily, so they are read from its imports for type checkers."""
    yield from [name for name, member in package.members.items() if member.is_alias and not member.runtime]
    for module, names in PUBLIC.items():
        yield from (f"{module}.{name}" for name in names or exported(package[module]))


def api(package, paths):
    """Return a module with only these objects, wherever they are defined."""
    module = griffe.Module("api")
    for path in paths:
        former, _, name = path.rpartition(".")
        has_moved = former in MOVED and source_of(package, MOVED[former].partition(".")[0])
        try:
            member = package[f"{MOVED[former]}.{name}" if has_moved else path]
            target = member.final_target if member.is_alias else member
        except (KeyError, griffe.AliasResolutionError):
            continue
        alias = griffe.Alias(path.replace(".", ":"), target, parent=module)
        alias.public = True
        module.members[alias.name] = alias
    return module


def is_visible(breakage):
    """An attribute's expression is not a part of the API. A base class is only if users catch it."""
    if breakage.kind is griffe.BreakageKind.CLASS_REMOVED_BASE:
        return breakage.obj.name.endswith("Error")
    return breakage.kind is not griffe.BreakageKind.ATTRIBUTE_CHANGED_VALUE


def breakages(old, new, paths):
    found = griffe.find_breaking_changes(api(old, paths), api(new, paths))
    return sorted(f"{one.obj.path}: {one.kind.value}" for one in found if is_visible(one))


def test_nothing_of_the_last_release_is_removed_or_changed(tmp_path):
    released = load(extract_release(tmp_path))
    paths = list(public_paths(released))
    assert {"Outbox", "install", "testing.OutboxTest", "errors.OutboxError", "dev.EmbeddedMongo"} <= set(paths)
    assert len(api(released, paths).members) == len(paths)
    assert breakages(released, load(ROOT), paths) == sorted(ANNOUNCED)


SAMPLE = "class Base:\n    def send(self, name, *, tenant=None): ...\n\nclass Outbox(Base): ...\n"


@pytest.mark.parametrize(
    ("old", "new", "reported"),
    [
        ("tenant=None", "tenant=None, queue=None", []),
        ("Base", "Sending", []),
        ("class Outbox", "class Other", ["Public object was removed"]),
        ("def send", "def publish", ["Public object was removed"]),
        ("tenant=None", "customer=None", ["Parameter was removed"]),
        ("tenant=None", "tenant", ["Parameter is now required"]),
    ],
)
def test_a_break_is_reported_and_a_move_to_another_module_is_not(tmp_path, old, new, reported):
    packages = []
    for module, text in {"before": SAMPLE, "after": SAMPLE.replace(old, new)}.items():
        folder = tmp_path / module / "outbox_core"
        folder.mkdir(parents=True)
        (folder / "__init__.py").write_text(f"from outbox_core.{module} import Outbox")
        (folder / f"{module}.py").write_text(text)
        packages.append(load(folder.parent))
    assert [line.partition(": ")[2] for line in breakages(*packages, ["Outbox"])] == reported
