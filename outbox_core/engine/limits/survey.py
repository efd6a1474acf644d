"""Define the reads with which a claim under limits finds its calls, their limiters and their lines."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.controls import Controls
    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.limits.lines import Line, Row

SPARES = 16
"""Concurrent claims read the same effects, so each reads this many more than it wants."""

MAX_DUE_LINES = 16
"""The most due lines that one survey reads."""


class Source(NamedTuple):
    """A stored queue that is not parked, with the default queue of the process that reads it."""

    queue: str
    default_queue: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class SurveyRequest:
    """What a claim reads first."""

    keys: Collection[str]
    """The keys of the limiters."""
    tenant_ids: Collection[str] | None
    """The tenants whose due effects are sampled, or None for all."""
    backlogged: Sequence[str] = ()
    """The tenants whose first due effects are read too, because the sample will probably be incomplete."""
    per_tenant: int = 0
    """How many effects of each of those are read."""
    line_keys: Collection[str] = ()
    """The limiters whose lines are read, due or not."""
    with_due_lines: bool = False
    """Whether the first lines that are due are read too."""
    rules: str = ""
    """If it is given, some lines with other rules are read too."""
    spares: int = SPARES
    """The most due effects in a complete survey, and how many more effects than it wants a claim reads."""
    per_line: int = 2
    """How many calls of each line are read."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """The state of some limiters at server time `now`."""

    now: datetime
    limiters: Mapping[str, Limiter]
    """The limiters, by key."""
    controls: Controls
    """The overrides and holds that apply to these limiters."""
    permitted: Mapping[str, Row]
    """The effects that have permits of these limiters, by id."""
    lines: Mapping[str, Line] = field(default_factory=dict)
    """The queue's lines, by the keys of their limiters."""
    due: Sequence[Row] = ()
    """Some of the queue's due effects that are not parked, in claim order."""
    is_complete: bool = False
    """Whether `due` has all those effects, so that no further read is needed."""
    first_due: Mapping[str, Sequence[Row]] = field(default_factory=dict)
    """The first due effects of the `backlogged` tenants, except where `waiting` must check them for locks."""
