"""A cached property for the objects that each run creates."""

from __future__ import annotations

from contextlib import nullcontext
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")


def unlocked_property(function: Callable[[Any], _T]) -> cached_property[_T]:
    """Like `cached_property` in Python 3.12. In 3.11, all instances share a lock, at which a pool's threads queue."""
    descriptor = cached_property(function)
    vars(descriptor)["lock"] = nullcontext()
    return descriptor
