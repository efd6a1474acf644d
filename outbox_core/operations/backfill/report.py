"""What a backfill has done."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.effects.dead_letters import SettleReport

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class BackfillReport:
    """The result of a backfill, or of its part so far. In a dry run, it says what would happen."""

    since: datetime
    """The start of the range."""
    until: datetime
    """The end of the range, which is not part of it."""
    given: int = 0
    """The number of events that the subscription has been given."""
    already_had: int = 0
    """The number of matching events that it had before, or that it gets without a backfill."""
    unknown: int = 0
    """The number of matching events that were skipped, because no record says whether it has had them."""
    pruned_tenants: int = 0
    """The number of tenants in which pruning may have removed part of the range."""
    failed: int = 0
    """The number of events and tenants that had an error."""
    failures: Mapping[str, str] = field(default_factory=dict)
    """The first 1,000 of those errors, by the id of the event, launch or tenant."""
    ended: bool = True
    """False if it was stopped. Repeat the call to continue."""

    @property
    def warnings(self) -> list[str]:
        """Sentences about the events that the backfill could not cover."""
        warnings = []
        if self.pruned_tenants:
            tenants = _counted(self.pruned_tenants, "tenant")
            warnings.append(f"In {tenants}, the range begins before the oldest event; earlier ones have been pruned.")
        if self.unknown:
            events = _counted(self.unknown, "event")
            warnings.append(f"Skipped {events} that it may have had, because the record of their matches is missing.")
        return warnings


def summary(report: BackfillReport, sub_id: str, *, dry_run: bool = False) -> str:
    """Describe the result in one line."""
    verb = "would be given" if dry_run else "given"
    parts = [f"{_counted(report.given, 'event')} {verb} to {sub_id}"]
    if report.already_had:
        parts.append(f"it already had {report.already_had:,}")
    if report.failed:
        parts.append(_counted(report.failed, "error"))
    if not report.ended:
        parts.append("stopped, so run it again for the rest")
    return "; ".join(parts)


def as_progress(report: BackfillReport) -> SettleReport:
    """Return the counts in the form that progress bars take."""
    return SettleReport(settled=report.given, failed=report.failed, failures=report.failures, until=report.until)


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
