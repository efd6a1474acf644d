"""Describe the entries of an app's `beat_schedule` that beat sends."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from celery.schedules import crontab, maybe_schedule, schedule

from outbox_core.common.limits import duration_text
from outbox_core.common.user_code import positional_parameters
from outbox_core.operations.tasks.model import message_arguments_text
from outbox_core.tasks.display import PARAMETERS, one_line
from outbox_core.tasks.periodic.entries import entry_key, entry_name
from outbox_core.worker.celery.beat import TICKS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from celery import Celery

_CRON_FIELDS = ("minute", "hour", "day_of_month", "month_of_year", "day_of_week")


@dataclass(frozen=True, slots=True)
class BeatEntry:
    """A periodic task. Only a crontab has a `next_at`, because an interval counts from a time that only beat knows."""

    name: str
    task: str
    arguments: str
    schedule: str
    next_at: datetime | None
    reason: str
    """Why workers do not fire it, under `periodic=True`."""


def beat_entries(app: Celery) -> list[BeatEntry]:
    """Return those entries by name, without the outbox's ticks."""
    ticks = {tick.task for tick in TICKS}
    fired, reasons = app.outbox_installation.read_entries()
    found = []
    for name, entry in sorted(app.conf.beat_schedule.items(), key=lambda item: str(item[0])):
        if entry.get("task") not in ticks and entry_key(app, name) not in fired.by_key:
            timing = _timing(app, entry.get("schedule"))
            reason = reasons.get(entry_name(app, name), "")
            found.append(
                BeatEntry(entry_name(app, name), str(entry.get("task")), _arguments(app, entry), *timing, reason)
            )
    return found


def _arguments(app: Celery, entry: Mapping[str, Any]) -> str:
    options = entry.get("options") or {}
    call = {name: options[name] for name in ("argsrepr", "kwargsrepr") if name in options}
    call |= {"args": entry.get("args"), "kwargs": entry.get("kwargs")}
    if task := app.tasks.get(entry.get("task")):
        call[PARAMETERS] = positional_parameters(task.run)
    return one_line(message_arguments_text(json.dumps(call, default=str, skipkeys=True)))


def _timing(app: Celery, given: object) -> tuple[str, datetime | None]:
    timing = maybe_schedule(given, app=app)
    if isinstance(timing, crontab):
        fields = (getattr(timing, f"_orig_{name}") for name in _CRON_FIELDS)
        text = " ".join(str(one) if isinstance(one, str | int) else ",".join(map(str, sorted(one))) for one in fields)
        try:
            return f"{text} ({timing.tz})", datetime.now(UTC) + timing.remaining_estimate(timing.now())
        except RuntimeError:  # Earlier versions of Celery accept a date that never occurs.
            return text, None
    return f"every {duration_text(timing.run_every)}" if isinstance(timing, schedule) else repr(timing), None
