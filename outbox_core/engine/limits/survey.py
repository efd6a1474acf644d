"""Define the reads with which a claim under limits finds its calls, their limiters and their lines."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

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


class Surveys(Protocol):
    """The reads of a claim under limits. Each is usually one command, and may raise TransientError.

    Waiting effects are returned with the fields that a choice needs, and include writes that are not on a majority yet.
    """

    def survey(self, source: Source, request: SurveyRequest) -> Survey:
        """Read a sample of due effects, some limiters, and some lines with their first calls."""

    def limiters(self, source: Source, keys: Collection[str]) -> Survey:
        """Read some limiters, and their lines without any calls."""

    def due_tenants(self, source: Source, now: datetime) -> Sequence[str]:
        """Return the tenants that have due pending effects."""

    def with_live_work(self, source: Source, tenant_ids: Collection[str]) -> frozenset[str]:
        """Return those of the tenants that have a due effect that is not part of a backfill."""

    def waiting(
        self, source: Source, tenant_ids: Sequence[str], limit: int, now: datetime, skipped_ids: Collection[str] = ()
    ) -> Sequence[Row]:
        """Return up to `limit` due pending effects of each tenant in claim order, except the locked and skipped."""

    def of_tenants(self, source: Source, tenant_ids: Collection[str], limit: int, now: datetime) -> Sequence[Row]:
        """Return up to `limit` due pending effects of these tenants together, to park them."""

    def of_keys(self, source: Source, keys: Collection[str], limit: int, now: datetime) -> Sequence[Row]:
        """Return up to `limit` due pending calls that have any of these entries in LIMIT_KEYS, to park them."""

    def of_later_keys(
        self, source: Source, tenant_id: str | None, limit_key: str, after: str, limit: int, now: datetime
    ) -> Sequence[Row]:
        """Return up to `limit` of a tenant's due pending calls whose digests under a limit follow `after`, in order.

        Until the index `key_turns` is built, it finds calls only if `tenant_id` is None, which means all tenants.
        """

    def of_newest_keys(
        self, source: Source, tenant_id: str, limit_key: str, count: int, limit: int, now: datetime
    ) -> Sequence[Row]:
        """Return up to `limit` of the first due pending calls with the keys of a tenant's last `count` calls."""
