"""Check MongoDB's clock against this machine's, and against the times that it has stored."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE, Timed
from outbox_core.errors import AccessDeniedError
from outbox_core.operations.explain.history import span
from outbox_core.operations.health.results import MAX_LISTED, CheckResult
from outbox_core.operations.health.store.future_times import MongoFutureTimes
from outbox_core.operations.tasks.pausing import resume_command
from outbox_core.tasks.periodic.rewinding import rewinding

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.store.store import Store

_FAR_OFF = timedelta(minutes=1)
_BY_WORKERS = "a worker of this release corrects these times when it starts or notices the change"
_FOR_CALLS = (
    "countdowns, retries and sleeps that began before keep their stored times, so find them with "
    "`outbox tasks list`, and start urgent countdowns and retries with `outbox tasks run`"
)
_FOR_HOLDS = "holds keep their stored ends, so check them with `outbox limits`, and use `outbox limits release`"
_FOR_PAUSES = "pauses with a duration keep their stored ends, so lift them with"


def clock_difference(store: Store) -> CheckResult | None:
    """Return a result if MongoDB's clock differs from this machine's. The time that the read takes does not count."""
    sent_at = _local_now()
    server_now = store.maintenance.now()
    answered_at = _local_now()
    ahead = server_now - answered_at
    behind = sent_at - server_now
    difference = max(ahead, behind)
    if difference <= CLOCK_TOLERANCE:
        return None
    return CheckResult(
        "error" if difference >= _FAR_OFF else "warning",
        f"MongoDB's clock is {span(difference)} {'ahead of' if ahead > behind else 'behind'} this machine's",
        "synchronize this machine and every member of MongoDB with NTP; schedules and `eta` follow MongoDB's clock",
    )


def _local_now() -> datetime:
    return datetime.now(UTC)  # noqa: TID251 - this machine's clock is the subject of the check


def future_times(store: Store) -> CheckResult | None:
    """Return a result if unfinished work has times from before MongoDB's clock went back."""
    sample = store.part(MongoFutureTimes).sample_schedules()
    pauses = store.pauses.all()
    now = store.maintenance.now()
    latest = dict(_latest_times(store, now))
    kinds = [kind.value for kind in latest]
    if any(rewinding(document, now, "") for document in sample):
        kinds.insert(0, "schedules")
    fixes = [_BY_WORKERS] if kinds else []
    times = list(latest.values())
    if Timed.CALLS in latest:
        fixes.append(_FOR_CALLS)
    if held_at := store.part(MongoFutureTimes).latest_hold(now):
        kinds.append("holds")
        fixes.append(_FOR_HOLDS)
        times.append(held_at)
    if prolonged := [pause for pause in pauses if pause.until and pause.at > now + CLOCK_TOLERANCE]:
        commands = ", ".join(f"`{resume_command(pause.scope)}`" for pause in prolonged[:MAX_LISTED])
        kinds.append("pauses")
        fixes.append(f"{_FOR_PAUSES} {commands}")
        times += [pause.at for pause in prolonged]
    if not kinds:
        return None
    amount = f" by at least {span(max(times) - now)}" if times else ""
    text = f"MongoDB's clock has gone back{amount}, so these have times in its future: {', '.join(kinds)}"
    return CheckResult("warning", text, "; ".join(fixes))


def _latest_times(store: Store, now: datetime) -> Iterator[tuple[Timed, datetime]]:
    for kind in Timed:
        with suppress(AccessDeniedError):  # The check of the privileges reports that.
            # Each read takes time, and a record that is written meanwhile must not seem to be in the future.
            if (
                at := store.part(MongoFutureTimes).latest(kind, now)
            ) and at > store.maintenance.now() + CLOCK_TOLERANCE:
                yield kind, at
