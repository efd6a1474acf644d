"""Check that the installed libraries have the names in `private_names`."""

from __future__ import annotations

import logging
import platform
import re
import sys
from collections import defaultdict
from contextlib import suppress
from importlib import import_module, metadata
from types import CodeType
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.private_names import LIBRARIES, PYTHON, USED_THROUGH, USES
from outbox_core.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.common.private_names import Library, Uses


class LibraryProblem(NamedTuple):
    """What the installed libraries lack, and which versions to install instead."""

    text: str
    fix: str


def library_problem(*packages: str) -> LibraryProblem | None:
    """Return the names that these packages lack, if any.

    By default, it checks the libraries that the process uses. That imports parts of Celery that a sender never needs.
    """
    missing: dict[Library, list[str]] = defaultdict(list)
    names_by_module: dict[str, set[str] | None] = {}
    for uses in USES:
        module = uses.owner.partition(":")[0]
        package = module.partition(".")[0]
        library = LIBRARIES.get(package, PYTHON)
        is_wanted = package in packages if packages else _is_in_use(module, package)
        if not is_wanted or (uses.if_loaded and module not in sys.modules):
            continue
        if uses.since and release_numbers(_version(library)) < release_numbers(uses.since):
            continue
        for name in _missing_names(uses, names_by_module):
            missing[library].append(name)
    if not missing:
        return None
    lacks = [f"{one.name} {_version(one)} lacks {', '.join(dict.fromkeys(names))}" for one, names in missing.items()]
    tested = [f"{one.name} {one.lowest} to {one.highest}" for one in missing]
    text = f"{'; '.join(lacks)}, which the outbox needs"
    return LibraryProblem(text, f"upgrade effect-outbox, or use a version that it is tested with: {', '.join(tested)}")


def require_libraries(*packages: str) -> None:
    """Raise ConfigurationError if these packages, or else the libraries in use, lack a name that the outbox needs."""
    if problem := library_problem(*packages):
        raise ConfigurationError("; ".join(problem))


def refuse_to_start(problem: LibraryProblem, library_check: str) -> None:
    """Raise ConfigurationError, or only log the problem if the setting `library_check` is "warn"."""
    if library_check != "warn":
        raise ConfigurationError(f"{problem.text}; {problem.fix}; to start regardless, set OUTBOX_LIBRARY_CHECK=warn")
    logging.getLogger("tasks.worker").warning("%s; %s", *problem)


def _is_in_use(module: str, package: str) -> bool:
    users = USED_THROUGH.get(module, USED_THROUGH.get(package))
    return users is None or any(user in sys.modules for user in users)


def _missing_names(uses: Uses, names_by_module: dict[str, set[str] | None]) -> list[str]:
    module, _, class_name = uses.owner.partition(":")
    path = uses.owner.replace(":", ".")
    try:
        owner = getattr(import_module(module), class_name) if class_name else import_module(module)
    except (ImportError, AttributeError):
        return [path]
    missing = [name for name in uses.attributes.split() if not hasattr(owner, name)]
    not_found = set(uses.in_code.split())
    bases = getattr(owner, "__mro__", ())[:-1]
    for source in (module, *(base.__module__ for base in bases)):
        if not_found:
            if source not in names_by_module:
                names_by_module[source] = _names_in_module(source)
            known = names_by_module[source]
            not_found = set() if known is None else not_found - known
    return [f"{path}.{name}" for name in (*missing, *sorted(not_found))]


def _names_in_module(module: str) -> set[str] | None:
    """Return the names and strings in a module's code, or None if it has no Python code.

    The code is loaded again, because tracing libraries replace methods in the imported module by their own.
    """
    with suppress(AttributeError, ImportError, KeyError, OSError):
        spec = sys.modules[module].__spec__
        if code := spec.loader.get_code(spec.name):  # type: ignore[union-attr]
            return set(_names_in(code))
    return None


def _names_in(constant: object) -> Iterator[str]:
    if isinstance(constant, str):
        yield constant
    elif isinstance(constant, CodeType):
        yield from (*constant.co_names, *constant.co_varnames)
        yield from _names_in(constant.co_consts)
    elif isinstance(constant, tuple):
        for member in constant:
            yield from _names_in(member)


def _version(library: Library) -> str:
    if library is PYTHON:
        return platform.python_version()
    try:
        return metadata.version(library.name)
    except metadata.PackageNotFoundError:
        return "(unknown version)"


def release_numbers(version: str) -> tuple[int, ...]:
    """Return the first three numbers of a version, for comparing it."""
    return tuple(map(int, re.findall(r"\d+", version)[:3]))
