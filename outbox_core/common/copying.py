"""Create and copy the large frozen dataclasses that each step changes."""

from __future__ import annotations

from typing import TypeVar

_T = TypeVar("_T")


def created(kind: type[_T], /, **fields: object) -> _T:
    """Like `kind(**fields)`, but leave the defaults in the class, which makes the object and its copies smaller."""
    new = object.__new__(kind)
    vars(new).update(fields)
    return new


def replaced(original: _T, **changes: object) -> _T:
    """Like `dataclasses.replace`, which was a tenth of a step's work, but without slots or `__post_init__`.

    The values of cached properties are copied too, so they must not depend on the changed fields.
    """
    copy = object.__new__(type(original))
    vars(copy).update(vars(original), **changes)
    return copy
