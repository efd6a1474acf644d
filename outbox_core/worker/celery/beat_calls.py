"""Keep the calls that beat sends from being dropped, and notice those of an entry which this worker also fires."""

from __future__ import annotations

import json
import logging
from copy import copy
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.reused_ids import keeps_dropped
from outbox_core.engine.run.running import assigned
from outbox_core.tasks.periodic.entries import entry_key, entry_name

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_logger = logging.getLogger("tasks.beat")


def send_occurrence(
    app: Any, original: Callable[..., Any], entry: Any, producer: Any = None, *args: Any, **options: Any
) -> Any:
    """Send a due entry in beat, and send it again with a new id if an earlier occurrence has its `task_id`.

    Celery runs every occurrence of such an entry, whereas a stored call makes the next ones duplicates.
    """
    resends = (entry.options or {}).get("task_id") and not checks_of(app).allows(Check.REUSED_ID, entry.task)
    with assigned(keeps_dropped, not resends):
        result = original(entry, producer, *args, **options)
    if not (resends and getattr(result, "duplicate", False)):
        return result
    _logger.warning("the task_id of the entry %s is in use, so this call and its result get a new id", entry.name)
    renewed = copy(entry)
    renewed.options = {name: value for name, value in entry.options.items() if name != "task_id"}
    return original(renewed, producer, advance=False)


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
