"""A task, event or signal that is dropped because one of another name has its id."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.check_catalogue import Check

if TYPE_CHECKING:
    from outbox_core.common.checks import Checks


class ReusedId(NamedTuple):
    """`kind` is "task", "event" or "signal". `name` is that of the one that is dropped."""

    kind: str
    reused_id: str
    name: str
    first_name: str

    def fail(self, checks: Checks) -> None:
        """Warn, or with `strict` raise StrictModeError."""
        checks.fail(Check.REUSED_ID, self.name, self._detail, example=self.reused_id)

    def report(self, checks: Checks) -> None:
        """Like `fail`, without raising."""
        checks.report(Check.REUSED_ID, self.name, self._detail, example=self.reused_id)

    def is_refused(self, checks: Checks) -> bool:
        """Return whether `fail` would raise StrictModeError."""
        return checks.is_strict and not checks.allows(Check.REUSED_ID, self.name)

    @property
    def _detail(self) -> str:
        return f"The {self.kind} {self.name!r} has the {self.kind}_id of {self.first_name!r}"
