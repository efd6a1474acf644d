"""Describe how a call that is not merged waits for its task's unique key, if that lasts until "finished".

A merged task has its key from the moment it is stored. A call that something waits for, such as that of a `step.call`,
is stored without one. The worker that claims it takes the key in a transaction, and marks the call as UNSHARED. A task
that is stored beside one that it cannot be merged into, or that an operator retries, is marked with AWAITS_KEY, and
must take the key in the same way.

Suppose that `sync(7)` is asleep when a worker claims another `sync(7)` from a group. That call is blocked in the key's
line, which is an ordering key. The first call in the line lends the ordering key to the sleeping task, whose end then
unblocks it. The line only decides who tries next: the first call checks the unique key again before it runs.
"""

from __future__ import annotations

from enum import Enum, auto

from outbox_core.common.ids import join_key
from outbox_core.engine.model.flow import OrderingKey

UNSHARED = "unshared"
"""The field of a task that has a unique key, but takes no merged calls, because its caller may stop it."""

AWAITS_KEY = "awaits_key"
"""The field of a task that has `unique_key`, but must take that key before it runs."""

KEYLESS = "outbox_keyless"
"""The entry in the trace of a call whose sender has declined its task's unique key."""

_LINE = join_key("#unique", "unique:")


class Turn(Enum):
    """The result of a claimed call's attempt to take its unique key."""

    TAKEN = auto()
    """The call has the key until it has finished."""
    BLOCKED = auto()
    """Its claim has ended, and it waits in the key's line."""
    LATER = auto()
    """It must try again later, because the task with the key cannot unblock it, or it has an ordering key."""
    NEVER = auto()
    """The task with the key is waiting for this call."""


def line_of(unique_key: str) -> OrderingKey:
    """Return the ordering key in which calls wait for a unique key."""
    return OrderingKey(_LINE + unique_key, blocks=False)


def is_line(ordering_key: str) -> bool:
    """Return whether an ordering key is the line of a unique key, rather than one that the application has chosen."""
    return ordering_key.startswith(_LINE)
