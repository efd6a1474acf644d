"""A task, event or signal that is dropped because one of another name has its id."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.check_catalogue import Check

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from outbox_core.common.checks import Checks

FIRST_ARGUMENTS = "outbox_first_arguments"
"""The trace entry with a hash of a call's task and arguments, which a retry or a replacement may change."""

STARTED_BY = "outbox_started_by"
"""The trace entry with the idempotency key of the `step.call` that has started a call without waiting for it."""

CALLERS_ENTRIES = (FIRST_ARGUMENTS, STARTED_BY)
"""The entries that a replacement inherits together with the id."""

keeps_dropped: ContextVar[bool] = ContextVar("outbox_keeps_dropped", default=True)
"""Whether a dropped call with other arguments is kept as failed. It is not if its sender fails, or sends it again."""

_found: ContextVar[list[ReusedId] | None] = ContextVar("outbox_reused_ids", default=None)


class ReusedId(NamedTuple):
    """`kind` is "task", "event" or "signal". `name` is that of the one that is dropped."""

    kind: str
    reused_id: str
    name: str
    first_name: str
    is_in_other_schema: bool = False
    """Whether the first one belongs to another schema of django-tenants, and so to another customer."""

    def fail(self, checks: Checks) -> None:
        """Raise StrictModeError, unless it is allowed. Inside `failing_last`, that happens when the block ends."""
        if (found := _found.get()) is None:
            checks.fail(Check.REUSED_ID, self.name, self._detail, example=self.reused_id)
        else:
            found.append(self)

    def report(self, checks: Checks) -> None:
        """Like `fail`, without raising."""
        checks.report(Check.REUSED_ID, self.name, self._detail, example=self.reused_id)

    def is_refused(self, checks: Checks) -> bool:
        """Return whether `fail` would raise StrictModeError."""
        return checks.refuses(Check.REUSED_ID, self.name)

    @property
    def _detail(self) -> str:
        detail = f"The {self.kind} {self.name!r} has the {self.kind}_id of {self.first_name!r}"
        if self.is_in_other_schema:
            detail += " in another Django schema (pass tenant=, or put the schema in the id)"
        return detail


def with_callers_entries(trace: Mapping[str, str], replaced: Mapping[str, str]) -> dict[str, str]:
    """Return the trace of a replacement with the `CALLERS_ENTRIES` of the `replaced` call, instead of its own."""
    own = {name: value for name, value in trace.items() if name not in CALLERS_ENTRIES}
    return own | {name: replaced[name] for name in CALLERS_ENTRIES if name in replaced}


@contextmanager
def failing_last(checks: Checks) -> Iterator[None]:
    """Fail the check for the block's reused ids only when it ends, so that the rest of its work is stored."""
    found: list[ReusedId] = []
    token = _found.set(found)
    try:
        yield
    finally:
        _found.reset(token)
    for reused in found:
        reused.fail(checks)
