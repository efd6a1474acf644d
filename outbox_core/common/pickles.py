"""Load the objects that an earlier release has pickled, for example as a task's argument."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Sequence

_Class = TypeVar("_Class", bound=type)


def with_newer_fields(cls: _Class) -> _Class:
    """Give the last fields of a frozen dataclass with slots their defaults if a pickle lacks them.

    Such a class is pickled by position, so a new field must also be its last.
    """
    setattr(cls, "__setstate__", _set_state)  # noqa: B010
    return cls


def _set_state(instance: Any, state: Sequence[object]) -> None:  # noqa: ANN401
    for index, field in enumerate(fields(instance)):
        object.__setattr__(instance, field.name, state[index] if index < len(state) else field.default)
