"""Read the signatures that a call carries, without Celery. They may be objects, decoded JSON or malformed."""

from __future__ import annotations

from collections import UserList
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import as_id

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

Signature = dict[str, Any]


def listed(value: object) -> list[Signature]:
    """Return a signature, or a list of them, as a list."""
    if isinstance(value, dict):
        return [value]
    return [one for one in value if isinstance(one, dict)] if isinstance(value, list | tuple | UserList) else []


def options_of(signature: object) -> Mapping[str, Any]:
    """Return a signature's options."""
    options = signature.get("options") if isinstance(signature, dict) else None
    return options if isinstance(options, dict) else {}


def id_in(fields: Mapping[str, Any], name: str = "task_id") -> str:
    """Return the id in an option or header, or "" if there is none."""
    value = as_id(fields.get(name) or "")
    return value if isinstance(value, str) else ""


def inside(signature: Signature, *names: str) -> list[Signature]:
    """Return the `tasks` of a chain or group, or the `header` or `body` of a chord."""
    kwargs = signature.get("kwargs")
    if signature.get("subtask_type") not in ("chain", "group", "chord") or not isinstance(kwargs, dict):
        return []
    return [one for name in names for one in listed(kwargs.get(name))]


def follow_ons(options: Mapping[str, Any]) -> list[Signature]:
    """Return a call's links, its error links and the rest of its chain, which Celery keeps in reverse."""
    return [*listed(options.get("link")), *listed(options.get("link_error")), *listed(options.get("chain"))[::-1]]


def unfold(signatures: list[Signature]) -> Iterator[Signature]:
    """Yield signatures with all that they contain and all that follows them, the nearest first."""
    stack = signatures[::-1]
    while stack:
        signature = stack.pop()
        yield signature
        stack += [*inside(signature, "tasks", "header", "body"), *follow_ons(options_of(signature))][::-1]


def endings(signature: Signature) -> Iterator[Signature]:
    """Yield a signature, the part with which it ends, that part's, and so on. A group's is its first member."""
    parts = [signature]
    while parts:
        yield parts[0]
        rest = listed(options_of(parts[0]).get("chain"))
        is_group = parts[0].get("subtask_type") == "group"
        parts = rest or inside(parts[0], "tasks", "body")[:: 1 if is_group else -1]


def membership(signature: Signature, *, but: str = "") -> tuple[str, int]:
    """Return the group that a signature, or the chain that it starts, is a member of, and its position there.

    Celery also gives a chord's body the id of its header, which `but` excludes.
    """
    for one in map(options_of, endings(signature)):
        group_id = id_in(one, "group_id")
        position = one.get("group_index")
        if group_id and group_id != but and (isinstance(position, int) or one.get("chord")):
            return group_id, position if isinstance(position, int) and 0 <= position < 2**31 else 0
    return "", 0
