"""Calls whose senders could not compute their keys, usually because they know the task only by its name.

Such a call is stored as an ordinary one, with the position that it would have in an ordering key. It costs nothing more
unless its task has keys. A worker that claims it then gives their keys to all such calls of the tenant, in the order of
their positions, instead of running it. That includes calls which other workers have claimed for the same purpose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

NAMED = "named"


class Named(NamedTuple):
    """What the sender knew about a call's keys."""

    options: tuple[str, ...] = ()
    """The names of the call's own options for keys, which the sender has applied."""
    may_merge: bool = False
    """Whether nothing waits for the call's own id."""
    held_keys: tuple[str, ...] = ()
    """The ordering keys of the tasks that wait for the call."""


def named_field(named: Named | None) -> dict[str, Any]:
    """Return the field that marks a call by name, in its document or its SQL row."""
    if named is None:
        return {}
    return {NAMED: {"options": [*named.options], "may_merge": named.may_merge, "held_keys": [*named.held_keys]}}


def read_named(fields: Mapping[str, Any]) -> Named:
    """Read `named_field` among other fields. What is damaged has its default."""
    stored = fields.get(NAMED)
    if not isinstance(stored, dict):
        return Named()
    return Named(_texts(stored.get("options")), stored.get("may_merge") is True, _texts(stored.get("held_keys")))


def _texts(stored: object) -> tuple[str, ...]:
    return tuple(map(str, stored)) if isinstance(stored, list | tuple) else ()
