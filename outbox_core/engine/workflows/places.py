"""The record of where a call or chord is in its workflow."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence

NEAREST = 10
"""A chain's first call lists all later ids. The others repeat this many, and the last, in case that one expires."""


class Place(NamedTuple):
    """The ids that link a call or chord to the rest of its workflow, from which operators' views are built."""

    root: str = ""
    """The id of the workflow's first task."""
    parent: str = ""
    """The task that made the call, unless the call follows `after`."""
    after: str = ""
    """The task or chord that it follows."""
    group: str = ""
    """The group of which it, or its chain, is a member."""
    position: int = 0
    """Its index in `group`."""
    on_error: bool = False
    """Whether it follows `after` as an error link."""
    ordinary: Sequence[str] = ()
    """The ids of later tasks that will never be stored, because they are ordinary Celery tasks."""
    publishes: Sequence[str] = ()
    """For a call of `outbox.publish`, the id and name of the ordinary task that it sends to the broker."""
    later: Sequence[str] = ()
    """The ids of later tasks of its canvas, which are not stored yet."""

    def fields(self) -> dict[str, Any]:
        """Return the stored fields. Only `related` is indexed."""
        place = {name: value for name, value in zip(self._fields, self, strict=True) if value and name != "later"}
        related = (self.root and root_key(self.root), self.group, *self.publishes[:1], *self.later)
        return {"place": place, "related": [key for key in dict.fromkeys(related) if key]}


def root_key(root_id: str) -> str:
    """Return the entry of `related` that a task's descendants share. No id contains `#`."""
    return f"#{root_id}"


def stored_place(value: object) -> Place | None:
    """Read the `place` field of a document, skipping damaged entries."""
    if not isinstance(value, dict):
        return None
    fields: dict[str, Any] = {}
    for name, entry in value.items():
        if isinstance(entry, list) and name in {"ordinary", "publishes"}:
            fields[name] = [one for one in entry if isinstance(one, str)]
        elif type(entry) is type(Place._field_defaults.get(name, ())):
            fields[name] = entry
    return Place(**fields)
