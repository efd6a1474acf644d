"""Where a call or chord is in its workflow."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Sequence


class Place(NamedTuple):
    """The ids around a call or chord. Only operators read them.

    It follows the task or chord `after`, as an error link if `on_error`, or else was called by `parent`. It, or the
    chain that it is a step of, is member `position` of `group`. `later` has ids of steps that are not stored yet, and
    `ordinary` those that never will be.

    A call of `outbox.publish` has the id and name of the ordinary task that it `publishes`.
    """

    root: str = ""
    parent: str = ""
    after: str = ""
    group: str = ""
    position: int = 0
    on_error: bool = False
    ordinary: Sequence[str] = ()
    publishes: Sequence[str] = ()
    later: Sequence[str] = ()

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
