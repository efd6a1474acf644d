"""What a backfill has done."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import SettleReport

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
    again: bool = False
    """Whether it repeats events. Then `already_had` counts those that were given for the same reason."""
    repeated: int = 0
    """How many of the given events the subscription had before, and gets because of `again`."""
    dropped: int = 0
    """How many of the given events had a call that was dropped while the subscription was disabled or removed."""
    unfinished: int = 0
    """The number of events that `again` has skipped, because their calls are unfinished."""
    with_failed_call: int = 0
    """How many of the repeated events have a failed call, which stays failed."""
    awaiting_upgrade: int = 0
    """Always 0."""
    former_subscribers: Mapping[str, int] = field(default_factory=dict)
    """For each task that no longer subscribes to some of the new events, how many of those it has had."""
    ordered: bool = False
    """Whether the subscriber may have an ordering key or a debounce, and so may depend on the order of events."""

    @property
    def warnings(self) -> list[str]:
        """Sentences about the events that the backfill could not cover, and about its side effects."""
        warnings = []
        if self.pruned_tenants:
            tenants = _counted(self.pruned_tenants, "tenant")
            warnings.append(f"In {tenants}, the range begins before the oldest event; earlier ones have been pruned.")
        if self.unknown:
            events = _counted(self.unknown, "event")
            warnings.append(f"Skipped {events} that it may have had, because the record of their matches is missing.")
        if self.with_failed_call:
            events = _counted(self.with_failed_call, "event")
            warnings.append(f"For {events}, an earlier call stays failed, and can block its ordering key. Cancel it.")
        for name, count in sorted(self.former_subscribers.items()):
            warnings.append(
                f"{name} had {count:,} of these events before it stopped subscribing to them. "
                "If this task has replaced it, the backfill repeats that work."
            )
        return warnings


def notices(report: BackfillReport) -> list[str]:
    """Return what an operator should know before a backfill."""
    out_of_order = "The subscriber can get these events after newer ones, even with the same ordering key."
    return [*report.warnings, out_of_order] if report.ordered else report.warnings


def summary(report: BackfillReport, sub_id: str, *, dry_run: bool = False) -> str:
    """Describe the result in one line."""
    verb = "would be given" if dry_run else "given"
    parts = [f"{_counted(report.given, 'event')} {verb} to {sub_id}"]
    if report.repeated:
        parts.append(f"{report.repeated:,} of them again")
    if report.dropped:
        parts.append(f"{report.dropped:,} of them had been dropped")
    if report.already_had:
        scope = " for this reason" if report.again else ""
        parts.append(f"it already had {report.already_had:,}{scope}")
    if report.unfinished:
        parts.append(f"skipped {report.unfinished:,} with an unfinished call")
    if report.failed:
        parts.append(_counted(report.failed, "error"))
    if not report.ended:
        parts.append("stopped, so run it again for the rest")
    return "; ".join(parts)


def as_progress(report: BackfillReport) -> SettleReport:
    """Return the report in the form that progress bars and Flower's result page take."""
    return SettleReport(
        settled=report.given,
        taken=report.unfinished,
        failed=report.failed,
        failures=report.failures,
        until=report.until,
        ended=report.ended,
        warnings=tuple(report.warnings),
    )


def _counted(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"
