"""Describe calls by name: calls whose senders could not compute their keys, usually because they lack the task's code.

Such a call is stored as an ordinary one, with the position that it would have in an ordering key. It costs nothing more
unless its task has keys.

Suppose that a service sends `sync_order` by name three times, and that the task has an ordering key. Worker A claims
the second call. Instead of running it, A gives keys to all three calls, in the order of their positions. This includes
the first call even if worker B has claimed it for the same purpose. Each tenant's calls are handled separately.

A worker does the same for the older calls by name before it starts a call that has an ordering key already; see
`running/order.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

NAMED = "named"

AWAITS_RELAY = "awaits_relay"
"""The field with the time of a call whose sender could not rule out that earlier calls wait in PostgreSQL."""

CALLED_AT = "called_at"
"""The field with the time of a relayed call, or of the call whose arguments a debounced task has taken."""


class Named(NamedTuple):
    """What the sender knew about a call's keys."""

    options: tuple[str, ...] = ()
    """The names of the key options that were given with the call itself, and that the sender has applied."""
    may_merge: bool = False
    """Whether the call may be merged into another task, because nothing waits for its id."""
    held_keys: tuple[str, ...] = ()
    """The ordering keys of the tasks that wait for the call."""


class OlderCalls(NamedTuple):
    """What is known about the calls that were made before the holder of an ordering key."""

    lack_keys: bool
    """Whether some are calls by name that lack their keys, and so may get this one."""
    are_blocked: bool
    """Whether some wait for this key."""


def named_field(named: Named | None) -> dict[str, Any]:
    """Return the field that marks a call by name, in its document or its SQL row."""
    if named is None:
        return {}
    return {NAMED: {"options": [*named.options], "may_merge": named.may_merge, "held_keys": [*named.held_keys]}}


def read_named(fields: Mapping[str, Any]) -> Named:
    """Read the result of `named_field` from a document or row. A damaged value gets its default."""
    stored = fields.get(NAMED)
    if not isinstance(stored, dict):
        return Named()
    return Named(_texts(stored.get("options")), stored.get("may_merge") is True, _texts(stored.get("held_keys")))


def _texts(stored: object) -> tuple[str, ...]:
    return tuple(map(str, stored)) if isinstance(stored, list | tuple) else ()
