"""The checks of `outbox doctor` for clocks, observers and storage, and the type of their results.

MongoDB's clock is compared with this machine's, and with the times that it has stored. Only `doctor` can see which
observers miss events. The size on disk is projected from the last hour's rate.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.common.limits import DONE_TTL, RUN_TTL
from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE, Timed
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.errors import AccessDeniedError
from outbox_core.operations.explain.history import span
from outbox_core.operations.health.store.future_times import MongoFutureTimes
from outbox_core.operations.health.store.storage import EVENTS
from outbox_core.operations.tasks.pausing import resume_command
from outbox_core.tasks.periodic.rewinding import rewinding

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.store.store import Store
    from outbox_core.operations.api import OperatorMethods
    from outbox_core.operations.health.store.storage import Finished, Storage
    from outbox_core.tasks.registry import Tasks

MAX_LISTED = 5

_FAR_OFF = timedelta(minutes=1)
_BY_WORKERS = "a worker of this release corrects these times when it starts or notices the change"
_FOR_CALLS = (
    "countdowns, retries and sleeps that began before keep their stored times, so find them with "
    "`outbox tasks list`, and start urgent countdowns and retries with `outbox tasks run`"
)
_FOR_HOLDS = "holds keep their stored ends, so check them with `outbox limits`, and use `outbox limits release`"
_FOR_PAUSES = "pauses with a duration keep their stored ends, so lift them with"

_HOUR = timedelta(hours=1)
_DAY = timedelta(days=1)
_KEPT_TASK_BYTES = 500
_KEPT_RUN_BYTES = 220
"""What remains of a task that keeps its id, and of its launch's run record, from its retention's end to the week's."""


class CheckResult(NamedTuple):
    """The result of a check. `status` is ok, warning or error."""

    status: str
    text: str
    fix: str = ""


def finding_of(items: list[str], text: str, fix: str, status: str = "error") -> CheckResult | None:
    """Return a result that lists the first items, or None if there are none."""
    more = f" and {len(items) - MAX_LISTED} more" if len(items) > MAX_LISTED else ""
    return CheckResult(status, f"{text} {', '.join(items[:MAX_LISTED])}{more}", fix) if items else None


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


def observers_without_consumers(outbox: OperatorMethods) -> Iterator[Finding]:
    """Yield a finding for each observer that no tenant has registered. A retired consumer was a choice."""
    missing = {observer.consumer_id for observer in outbox.runtime.observers if not observer.all_tenants}
    tenants = outbox.tenants(having="consumers")
    while missing and (tenant_id := next(tenants, "")):
        missing -= {consumer.consumer_id for consumer in outbox.lifecycle.tenant(tenant_id).consumers.all()}
    for consumer_id in sorted(missing):
        yield Finding(Check.OBSERVER_WITHOUT_CONSUMER, consumer_id, f"observer {consumer_id} has no consumer")


def unobserved_deletes(outbox: OperatorMethods) -> Iterator[Finding]:
    """Yield a finding for each way in which the observed table's rows vanish without an event."""
    table = outbox.settings.postgres_table
    if table and outbox.settings.postgres_url:
        for problem in (*outbox.postgres.maintenance.table_problems(), *_django_cascades(table)):
            yield Finding(Check.UNOBSERVED_DELETES, table, problem)


def _django_cascades(table: str) -> Iterator[str]:
    """Django deletes these rows itself, so PostgreSQL's catalogue does not show the cascade."""
    registry = sys.modules.get("django.apps")
    if registry is None or not registry.apps.models_ready:
        return
    for model in registry.apps.get_models():
        options = model._meta  # noqa: SLF001 - Django's public API
        if _bare_name(options.db_table) != _bare_name(table):
            continue
        for field in options.local_fields:
            if field.remote_field and field.remote_field.on_delete is sys.modules["django.db.models"].CASCADE:
                yield f"the Django field {options.label}.{field.name} has on_delete=CASCADE"


def _bare_name(table: str) -> str:
    return table.rpartition(".")[2].strip('"')


def describe_storage(storage: Storage, tasks: Tasks, event_retention: timedelta | None) -> str:
    """Return the text of the doctor's check."""
    used = sum(size.allocated for size in storage.sizes.values())
    finished = sum(one.weight for one in storage.finished if not one.has_called_task)
    history = projected_work(storage, tasks) + projected_events(storage, event_retention or timedelta(0))
    text = (
        f"{_megabytes(used)} in use; {finished:,.0f} finished in the last hour, "
        f"so the projected size of the history is {_megabytes(history)}"
    )
    if storage.events and not event_retention:
        text += f"; events add {_megabytes(projected_events(storage, _DAY))} a day, without OUTBOX_EVENT_RETENTION"
    return text


def projected_work(storage: Storage, tasks: Tasks) -> float:
    """Return the bytes of finished work. Workers' settings may differ, so its stored retention takes precedence."""
    stored_retentions = {one.name: one.keep for one in reversed(storage.finished) if not one.is_launch}
    total = 0.0
    for one in storage.finished:
        keep = one.keep
        if one.has_called_task:
            handler = tasks.get(one.name)
            keep = stored_retentions.get(one.name, handler.keep if handler else DONE_TTL)
        total += one.weight * (_of_effect(storage, one, keep) + _of_run(storage, one, keep))
    return total


def projected_events(storage: Storage, period: timedelta) -> float:
    """Return the bytes that events and their journal add in a period."""
    hourly = storage.sizes[EVENTS].on_disk(storage.event_bytes)
    hourly += storage.events * _share(storage, "drain_journal", EVENTS)
    return hourly * (period / _HOUR)


def _of_effect(storage: Storage, effect: Finished, keep: timedelta) -> float:
    """Return the bytes that one such effect an hour leads to."""
    effects = storage.sizes[EFFECTS]
    shares = (_share(storage, name, EFFECTS) for name in ("chunks", "chords", "task_output"))
    whole = effects.on_disk(effect.size) + sum(shares)
    return _over_a_week(whole, keep, effects.on_disk(_KEPT_TASK_BYTES) if effect.keeps_id else 0)


def _of_run(storage: Storage, effect: Finished, keep: timedelta) -> float:
    """Return the bytes that its run record adds to those."""
    if not effect.is_launch:
        return 0
    runs = storage.sizes[RUNS]
    whole = runs.on_disk(runs.average)
    if effect.has_called_task or effect.is_webhook:
        return _over_a_week(whole, keep, runs.on_disk(_KEPT_RUN_BYTES))
    return whole * (RUN_TTL / _HOUR)


def _over_a_week(whole: float, keep: timedelta, remainder: float) -> float:
    return whole * (keep / _HOUR) + remainder * ((DONE_TTL - keep) / _HOUR)


def _share(storage: Storage, collection: str, owners: str) -> float:
    """Return a collection's bytes on disk for each document of another."""
    size = storage.sizes[collection]
    return size.on_disk(size.uncompressed) / max(storage.sizes[owners].documents, 1)


def _megabytes(size: float) -> str:
    return f"{size / 1e6:,.1f} MB"
