"""Notice that beat sends an entry which this worker also fires."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.tasks.periodic.entries import entry_key, entry_name

if TYPE_CHECKING:
    from collections.abc import Mapping


def is_from_beat(fields: Mapping[str, Any]) -> bool:
    """Return whether a request or a message's headers are those of a first run that beat has sent."""
    return "celery_beat_task" in fields and not fields.get("scheduled_for") and not fields.get("retries")


def check_beat_call(task: Any, request: Mapping[str, Any]) -> None:
    """Report a call from beat, if workers fire every entry that it could belong to."""
    app = task.app
    fired = app.outbox_installation.entries.by_key
    schedule = app.conf.beat_schedule if fired else {}
    names = [name for name, entry in schedule.items() if entry.get("task") == task.name]
    if named := request.get("periodic_task_name"):
        names = [name for name in names if name == named]
    else:
        names = [name for name in names if _arguments(schedule[name]) == _arguments(request)]
    if names and all(entry_key(app, name) in fired for name in names):
        detail = f"beat has sent the entry {entry_name(app, names[0])!r}"
        checks_of(app).report(Check.ENTRY_FIRED_TWICE, task.name, detail, example=str(request.get("id")))


def _arguments(call: Mapping[str, Any]) -> str:
    """Return a form in which a tuple equals the list that a serializer makes of it."""
    return json.dumps([call.get("args") or [], call.get("kwargs") or {}], default=str, skipkeys=True)
