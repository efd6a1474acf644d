"""Why `autoretry_for` must not retry an error, in the task that raises it or in that task's callers."""

from __future__ import annotations

from enum import IntEnum

FINALITY = "outbox_finality"
"""The attribute with the `Finality` of a called task's error."""


class Finality(IntEnum):
    """The kinds of final error, from the weakest."""

    NONE = 0
    ANSWER = 1
    """A wait has timed out, or a called task was stopped. Only a class in `autoretry_for` that names it retries it."""
    LAST = 2
    """A retry would repeat a step that has its own options, or a call that has been undone for its caller."""


def finality_of(error: BaseException) -> Finality:
    """Return what an error is marked as."""
    return Finality(vars(error).get(FINALITY, 0))
