"""Read an app's `beat_schedule`: the entries that workers fire, and why the others depend on beat."""

from __future__ import annotations

import json
import re
import sys
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from celery import schedules
from celery.backends.base import DisabledBackend
from celery.beat import BeatLazyFunc

from outbox_core.common.ids import as_id, encodable, join_key, require_id, task_bot_id
from outbox_core.common.redaction import redact_text
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.effect import DEFAULT_TENANT, NewTask
from outbox_core.errors import InvalidInputError, TransientError
from outbox_core.tasks.periodic.defining import catch_up_count, scheduled_call, skipped_code, zone_of
from outbox_core.tasks.periodic.firing import Entries, Entry
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import ENTRIES, Definition, Timing, digest, timing_of
from outbox_core.tasks.periodic.syncing import MAX_ENTRIES
from outbox_core.tasks.sending.selection import can_run_stored
from outbox_core.tasks.service import app_id
from outbox_core.tasks.sql.rows import encode_row
from outbox_core.tasks.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

NOT_DURABLE = "its task is not durable"
LEFT_TO_BEAT = 'its options have "periodic": False'
_MAX_NAME_CHARS = 200
_SOLAR_GAP = timedelta(seconds=3)
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


def entry_name(app: Any, name: object) -> str:
    """Return the name that operators see. `add_periodic_task` may name an entry after its secret arguments."""
    task_name, has_arguments, _ = str(name).partition("(")
    if has_arguments and task_name in app.tasks:
        return f"{task_name}-{_digest(name)[:6]}"
    return redact_text(encodable(str(name))).replace("\0", " ")[:_MAX_NAME_CHARS]


def entry_key(app: Any, name: object) -> str:
    """Return the id of an entry's schedule."""
    return join_key(ENTRIES, app_id(app), entry_name(app, name), _digest(name))


def _digest(value: object) -> str:
    """An object's address differs between processes."""
    return digest(_ADDRESS.sub("", str(value)))


def read_entries(app: Any, *, is_periodic: bool) -> tuple[Entries, dict[str, str]]:
    """Return the entries that workers fire, and for the name of each other one the reason."""
    if not is_periodic:
        return Entries(app_id(app)), {}
    entries = {}
    reasons = {}
    stored = cache(partial(_stored_keys, app))
    app.finalize()  # Receivers of its signal add entries.
    if app.conf.result_expires and not isinstance(app.backend, DisabledBackend) and not app.backend.supports_autoexpire:
        reasons["celery.backend_cleanup"] = "it deletes the expired results of this result backend"
    for name, given in app.conf.beat_schedule.items():
        try:
            entry = _entry(app, name, given, stored)
        except InvalidInputError as error:
            reasons[entry_name(app, name)] = str(error)
        except catchable() as error:  # Routers and keys are user code.
            reasons[entry_name(app, name)] = redact_text(f"{type(error).__name__}: {error}")
        else:
            entries[entry.definition.key] = entry
    return Entries(app_id(app), is_periodic, entries), reasons


def _entry(app: Any, name: object, given: Mapping[str, Any], stored: Callable[[], set[str]]) -> Entry:
    task = app.tasks.get(given["task"])
    if not is_durable(task) and not (task and entry_key(app, name) in stored() and can_run_stored(task)):
        raise InvalidInputError(NOT_DURABLE if task else f"task {given['task']} is not imported")
    timing = _timing(app, schedules.maybe_schedule(given["schedule"], given.get("relative", False), app=app))
    options = dict(given.get("options") or {})
    if not options.pop("periodic", True):
        raise InvalidInputError(LEFT_TO_BEAT)
    catch_up = catch_up_count(options.pop("catch_up", False))
    options["headers"] = {**(options.get("headers") or {}), "celery_beat_task": True}
    tenant_id = require_id(as_id(options.get("tenant") or DEFAULT_TENANT), "tenant")
    args = tuple(given.get("args") or ())
    kwargs = dict(given.get("kwargs") or {})
    is_lazy = any(isinstance(value, BeatLazyFunc) for value in (*args, *kwargs.values()))

    def build() -> NewTask:
        values = {"args": list(map(_computed, args)), "kwargs": {key: _computed(kwargs[key]) for key in kwargs}}
        return scheduled_call(
            task, entry_key(app, name), entry_name(app, name), tenant_id, {**values, "options": options}
        )

    definition = Definition(
        key=entry_key(app, name),
        name=entry_name(app, name),
        tenant=tenant_id,
        app=app_id(app),
        call=encode_row([_placeholder(task, tenant_id, [*args, *kwargs.values()], options) if is_lazy else build()]),
        timing=timing,
        catch_up=catch_up,
        deadline_s=app.conf.beat_cron_starting_deadline if timing.cron else None,
        is_local=is_lazy or bool(timing.solar),
    )
    return Entry(definition, build if is_lazy else None, [*skipped_code(task), *_sentry_monitor(str(name))], task.name)


def _stored_keys(app: Any) -> set[str]:
    """Workers keep firing an entry whose task is no longer durable, because the deployment may have no beat."""
    with suppress(TransientError):
        found = app.outbox.store.part(MongoTaskSchedules).page(join_key(ENTRIES, app_id(app), ""), "", MAX_ENTRIES)
        return {one["_id"] for one in found if not one.get("ended_at")}
    return set()


def _sentry_monitor(name: str) -> list[str]:
    get_client = getattr(sys.modules.get("sentry_sdk"), "get_client", None)
    integration: Any = get_client and get_client().get_integration("celery")
    if not getattr(integration, "monitor_beat_tasks", False):
        return []
    is_excluded = any(re.search(f"{pattern}$", name) for pattern in integration.exclude_beat_tasks or ())
    return [] if is_excluded else ["the check-ins of Sentry's monitor_beat_tasks"]


def _computed(value: object) -> object:
    return value() if isinstance(value, BeatLazyFunc) else value


def _placeholder(task: Any, tenant_id: str, values: Sequence[object], options: Mapping[str, Any]) -> NewTask:
    """Return a call that only operators read. It changes with the entry."""
    given = [vars(value) if isinstance(value, BeatLazyFunc) else value for value in values]
    message = json.dumps({"argsrepr": "(computed for each call)", "entry": _digest([given, options])})
    return NewTask(tenant_id=tenant_id, task_id="occurrence", bot_id=task_bot_id(task.name), message=message)


def _timing(app: Any, schedule: Any) -> Timing:
    kind = type(schedule)
    if kind not in {schedules.crontab, schedules.schedule, schedules.solar}:
        raise InvalidInputError(f"its schedule has a class of its own, {kind.__name__}")
    if schedule.nowfun:
        raise InvalidInputError("its schedule has a nowfun")
    if kind is schedules.crontab:
        return timing_of(schedule, None, zone_of(app))
    if kind is schedules.schedule:
        return replace(timing_of(None, schedule.run_every, zone_of(app)), relative=bool(schedule.relative))
    words = f"at {schedule.event.replace('_', ' ')} at latitude {schedule.lat}, longitude {schedule.lon}"
    return Timing(zone=zone_of(app), solar=words, compute=partial(_next_solar, app, schedule))


def _next_solar(app: Any, given: Any, moment: datetime) -> datetime:
    """The search begins a little later, because it could otherwise find the same event again."""
    schedule = schedules.solar(given.event, given.lat, given.lon, nowfun=lambda: moment, app=app)
    found: datetime = moment + schedule.remaining_estimate(moment + _SOLAR_GAP)
    return found.replace(microsecond=0)
