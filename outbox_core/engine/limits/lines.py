"""Model the lines in which calls wait for a full key, so that they do not hide the calls of other keys.

A call that a key refuses is parked: it moves to a stored queue that polls do not read, and its field `line` names the
key's limiter. The line's document says when to look at its first calls again. A tenant is one kind of key.

Suppose that `crawl` may start once a minute for each host, and has 10,000 calls for one host. Worker A parks them, and
sets the line's `wake_at` to a minute later. Until then, no claim reads them. Worker B then claims the first one from
the line, and sets the next time.

A line is written before a call is parked in it, and is retired only after any such write must have arrived. A crash
therefore leaves at most an empty line.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from outbox_core.common.ids import join_key

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

Row: TypeAlias = "Mapping[str, Any]"
"""Some fields of a waiting effect."""

LINE = "line"
"""The field of a parked call that has the key of its limiter. It means nothing in a call that is not parked."""

ANY_TENANT = "outbox.lines"
"""The tenant in a notice about due lines, which may have the calls of any tenant."""

RECHECKED_AFTER = timedelta(seconds=20)
"""From this age, sweeps wake the oldest lines. A change by a killed command wakes none."""

LONGEST_SLEEP = timedelta(hours=1)
"""The longest time for which a line is not read. It matters if there are more than the sweeps can wake."""


def line_id(limiter_key: str, queue: str) -> str:
    """Return the id of the line in which a stored queue's calls wait for a limiter."""
    return join_key(limiter_key, f"#line:{queue}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """The document of a line."""

    limiter_key: str
    wake_at: datetime
    parked_at: datetime
    """When a worker last announced that it would park calls here."""
    has_calls: bool
    rules: str
    """A digest of the limits from which `wake_at` was computed. Under other limits, the line is due."""
    version: int
    """It changes with every write, so that a worker does not undo a wake-up that it has not seen."""
    first: Sequence[Row] | None = None
    """Its first calls in claim order, except any that a transaction has locked, or None if they were not read."""
    has_more: bool = False
    """Whether it may have calls that are not in `first`."""


class LineChange(NamedTuple):
    """A change to a line that was read. It applies only if the line has not changed since."""

    line: Line
    wake_at: datetime | None
    """When to read it again, or None to retire it."""
    has_calls: bool = False
