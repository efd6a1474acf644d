"""Check the definition of a task for options that will not do what they say."""

from __future__ import annotations

import re
from inspect import getattr_static
from types import FunctionType
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.common.user_code import signature_of
from outbox_core.engine.model.batches import Batch
from outbox_core.errors import ConfigurationError
from outbox_core.tasks.internals import is_decorator_option
from outbox_core.tasks.sending.limits import objects_in
from outbox_core.tasks.sending.misspelt import ignored_options, options_needing_durability, unknown_options

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.common.checks import Checks


def check_definition(cls: Any, checks: Checks, *, is_durable: bool) -> None:
    """Check a task's class. May raise ConfigurationError or StrictModeError."""
    if str(cls.name).startswith(LIBRARY_PREFIXES):
        return
    if not is_durable and is_decorator_option(cls, "versions"):
        raise ConfigurationError(f"task {cls.name}: versions: only a durable task has versions, so add it to durable=")
    for check, problem in _problems(cls, is_durable=is_durable):
        checks.fail_definition(check, cls.name, f"task {cls.name}: {problem}", cls.run)


def _problems(cls: Any, *, is_durable: bool) -> Iterator[tuple[Check, str]]:
    for problem in unknown_options(cls, is_durable=is_durable):
        yield Check.UNKNOWN_OPTION, problem
    if not is_durable:
        if options := ", ".join(options_needing_durability(cls)):
            yield Check.OPTION_NEEDS_DURABLE, f"it has {options}"
        return
    for problem in ignored_options(cls):
        yield Check.IGNORED_OPTION, problem
    if cls.unique_key is None:
        if cls.debounce is not None and not cls.ordering_key and _parameters(cls):
            yield Check.DEBOUNCE_WITHOUT_KEY, "it has parameters and debounce, but no unique_key"
    elif named := _parameter_in_key(cls):
        yield Check.CONSTANT_UNIQUE_KEY, f"its unique_key names the parameter {named}"
    if cls.debounce is not None and isinstance(getattr(cls, "batch", None), Batch):
        yield Check.BATCH_WITH_DEBOUNCE, "it has both batch and debounce"


def _parameter_in_key(cls: Any) -> str:
    """Return a parameter that a constant key names, alone or as the field of a format string."""
    parts = objects_in(cls.unique_key, str)
    names = {*parts, *(field for part in parts for field in re.findall(r"(?:\{|%\()(\w+)", part))}
    return next((name for name in _parameters(cls) if name in names), "") if names else ""


def _parameters(cls: Any) -> list[str]:
    """Return the names of the parameters that a call's arguments are for."""
    try:
        return list(signature_of(cls.run.__get__(cls) if _takes_self(cls) else cls.run).parameters)
    except (TypeError, ValueError):
        return []


def _takes_self(cls: Any) -> bool:
    return isinstance(getattr_static(cls, "run"), FunctionType)
