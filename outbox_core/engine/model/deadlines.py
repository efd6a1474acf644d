"""A call's deadline, and its fields in the task's document.

DEADLINE_AT is the time, by the server's clock, at which the call is terminated. It is removed when the task ends, so
that its index has only unfinished tasks, and failed ones that still have undos. DEADLINE_MS is the deadline's length.
It stays, so that a task which is run again gets the same time. `operations/tasks/sweeping.py` ends the calls.

It marks them with OVERDUE, which any other stop removes. Nobody has asked to stop what follows such a call, so its
error links are called, and if it still succeeds, its canvas continues.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.limits import as_duration
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping

DEADLINE_AT = "deadline_at"
DEADLINE_MS = "deadline_ms"
OVERDUE = "overdue"
DEADLINE_PASSED = "its deadline has passed"

_MILLISECOND = timedelta(milliseconds=1)


class Deadline(NamedTuple):
    """The deadline of a call that is about to be stored."""

    length_ms: int
    elapsed_ms: int = 0
    """How long ago the call was made, if it has waited elsewhere, such as in PostgreSQL."""

    def aged(self, age: timedelta) -> Deadline:
        """Return the deadline after the call has waited for `age`."""
        return Deadline(self.length_ms, self.elapsed_ms + age // _MILLISECOND)

    def fields(self, now: datetime) -> dict[str, Any]:
        """Return the fields of a task that is stored at `now`."""
        return {DEADLINE_AT: now + (self.length_ms - self.elapsed_ms) * _MILLISECOND, DEADLINE_MS: self.length_ms}


def given_deadline(options: Mapping[str, Any]) -> object:
    """Return the option `deadline`, or None. A stamp of that name is the application's own."""
    return None if "deadline" in (options.get("stamped_headers") or ()) else options.get("deadline")


def deadline_of(options: Mapping[str, Any]) -> Deadline | None:
    """Return the deadline in a call's options. Raises InvalidInputError unless it is a positive duration."""
    given = given_deadline(options)
    if given is None:
        return None
    length = as_duration(given, "deadline")
    if not length:
        raise InvalidInputError(f'deadline: {given!r:.80} must be longer than zero; use for example "30s" or "2h"')
    return Deadline(length // _MILLISECOND)


def stored_deadline(document: Mapping[str, Any]) -> Deadline | None:
    """Return the deadline that a task was called with, for a new call."""
    length_ms = document.get(DEADLINE_MS)
    return Deadline(length_ms) if isinstance(length_ms, int) else None


def inherited_deadline(replaced: Mapping[str, Any], successor: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of the earlier deadline of a replaced task and of the task that takes over its id."""
    if replaced.get(OVERDUE):
        return {OVERDUE: True, DEADLINE_MS: replaced.get(DEADLINE_MS)}
    having = [one for one in (replaced, successor) if isinstance(one.get(DEADLINE_AT), datetime)]
    if not having:
        return {}
    earlier = min(having, key=lambda one: one[DEADLINE_AT])
    return {DEADLINE_AT: earlier[DEADLINE_AT], DEADLINE_MS: earlier.get(DEADLINE_MS)}
