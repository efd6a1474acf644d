"""Decide how beat sends durable entries, and which of them it leaves to the workers.

Beat keeps sending durable entries while its broker is silent or down, and its calls are kept from being dropped.

Under `install(app, periodic=True)`, it leaves the durable entries to the workers. Beat fires the stored schedules of
those that no running worker has, as while `periodic` is being switched on or off. A worker notices the calls from beat
of an entry that it also fires.
"""

from __future__ import annotations

import json
import logging
import time
from copy import copy
from dataclasses import replace
from datetime import timedelta
from functools import partial
from operator import call
from typing import TYPE_CHECKING, Any

from celery.beat import SchedulingError

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.common.ids import is_built_in
from outbox_core.common.reused_ids import keeps_dropped
from outbox_core.engine.model.workers import GONE_AFTER, RECORD_INTERVAL
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.engine.run.running import assigned
from outbox_core.errors import TransientError
from outbox_core.tasks.canvas.collecting import collected
from outbox_core.tasks.periodic.entries import entry_key, entry_name, read_entries
from outbox_core.tasks.periodic.firing import LEAVE_TO_BEAT, Entries, Firing
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import HIDDEN, beat_key, digest
from outbox_core.tasks.periodic.syncing import EntrySync
from outbox_core.tasks.sending.broker import UNANSWERED, BoundedProducer
from outbox_core.tasks.waits import NoAnswerError, NotTakenError
from outbox_core.worker.celery.internals.beat import wrap_sending, wrap_tick

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.outbox import Outbox
    from outbox_core.tasks.sending.broker import Broker

_MAX_LISTED = 1_000
_LISTING_S = 60.0
_BUILT_IN = ("outbox.", "celery.backend_cleanup")
_logger = logging.getLogger("tasks.beat")

_RETRY_S = 1.0


class PeriodicBeat:
    """Works with any scheduler that derives from Celery's, including those that store their own entries."""

    def __init__(self, app: Any, outbox: Outbox, scheduler: Any) -> None:
        self._app = app
        self._outbox = outbox
        self._scheduler = scheduler
        self._entries, _reasons = read_entries(app, is_periodic=True)
        known = {entry_key(app, name): entry.last_run_at for name, entry in scheduler.schedule.items()}
        self._last_runs = {key: at for key, at in known.items() if at and at.tzinfo}
        self._has_taken_over = False
        self._of_workers: frozenset[str] = frozenset()
        self._read_at = self._listed_at = -_LISTING_S
        self._firing_since: float | None = None
        self._firing = Firing(outbox.store, outbox.runtime, self._entries)
        self._sent: frozenset[str] = frozenset()
        self._own = replace(self._entries, by_key={})
        self._recorded: object = None

    def start(self) -> None:
        """Take the entries out of the scheduler's sending, and start the thread."""
        wrap_sending(self._scheduler, self._apply_entry, self._apply_async)
        wrap_tick(self._scheduler, self._tick)
        _logger.info("workers fire these entries: %s", ", ".join(_names(self._entries)) or "none")
        for warning in self._entries.warnings:
            _logger.warning("%s; %s", warning, LEAVE_TO_BEAT)
        Loop("checking who fires the periodic tasks", self._step).start()

    def _is_left(self, entry: Any) -> bool:
        """A worker may have imported a task that beat has not."""
        key = entry_key(self._app, entry.name)
        return key in self._entries.by_key or digest(key) in self._of_workers

    def _apply_entry(self, original: Callable[..., Any], entry: Any, *args: Any, **options: Any) -> Any:
        return None if self._is_left(entry) else original(entry, *args, **options)

    def _apply_async(
        self,
        original: Callable[..., Any],
        entry: Any,
        producer: Any = None,
        advance: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        **options: Any,
    ) -> Any:
        if not self._is_left(entry):
            self._note_sent([entry])  # RedBeat lists only the entries that are due soon.
            return original(entry, producer=producer, advance=advance, **options)
        if advance:
            self._scheduler.reserve(entry)
        return self._app.AsyncResult("skipped")

    def _tick(self, original: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """List the other entries in beat's own thread, because a scheduler may read its database for that."""
        wait_s = original(*args, **options)
        now = self._outbox.runtime.clock.monotonic()
        if now - self._listed_at >= _LISTING_S:
            self._listed_at = now
            self._note_sent([entry for entry in self._scheduler.schedule.values() if not self._is_left(entry)])
        return wait_s

    def _note_sent(self, entries: Sequence[Any]) -> None:
        self._sent |= {entry_name(self._app, one.name) for one in entries if not str(one.task).startswith(_BUILT_IN)}

    def _step(self) -> float:
        now = self._outbox.runtime.clock.monotonic()
        if now - self._read_at >= RECORD_INTERVAL.total_seconds():
            self._outbox.require_schema()
            self._read_workers(now)
            self._read_at = now
        if self._listed_at >= 0:
            self._record()
        if self._firing_since is None:
            return POLL_S
        return min(POLL_S, self._firing.fire(GONE_AFTER + timedelta(seconds=now - self._firing_since)).wait_s)

    def _read_workers(self, now: float) -> None:
        own = [one for one in self._outbox.store.workers.all() if one.alive and one.app == self._entries.app]
        self._of_workers = frozenset(token.partition("|")[0] for worker in own for token in worker.schedules)
        workers_fire = any(worker.periodic for worker in own)
        if not self._has_taken_over and not workers_fire:
            EntrySync(self._outbox.store, self._outbox.runtime, self._entries).take_over(self._last_runs)
        self._has_taken_over = True
        missing = {key: entry for key, entry in self._entries.by_key.items() if digest(key) not in self._of_workers}
        self._fire_itself(replace(self._entries, by_key=missing if own else {}), now)

    def _fire_itself(self, entries: Entries, now: float) -> None:
        store = self._outbox.store
        runtime = self._outbox.runtime
        if entries.by_key:
            EntrySync(store, runtime, entries).keep()
        if entries.by_key.keys() == self._own.by_key.keys():
            return
        self._own = entries
        self._firing = Firing(store, runtime, entries)
        self._firing_since = (self._firing_since or now) if entries.by_key else None
        _logger.info("beat fires the stored entries that no worker has: %s", ", ".join(_names(entries)) or "none")

    def _record(self) -> None:
        """Tell `doctor` which entries depend on beat."""
        schedules = self._outbox.store.part(MongoTaskSchedules)
        key = beat_key(self._entries.app)
        values = {**HIDDEN, "sent_by_beat": sorted(self._sent)[:_MAX_LISTED], "fired_by_beat": _names(self._own)}
        if values != self._recorded and not schedules.update([({"_id": key}, values)]):
            schedules.add(key, values)
        self._recorded = values


def _names(entries: Entries) -> list[str]:
    return sorted(entry.definition.name for entry in entries.by_key.values())[:_MAX_LISTED]


class BeatSending:
    """Gives a scheduler's producer a deadline.

    Celery would wait, and then send each overdue entry once. So for an entry of an ordinary task, the first call in
    each silence is stored for `outbox.publish`, and further calls are skipped. Ticks are skipped, because workers run
    overdue ones. Each call that the broker refuses is stored. If MongoDB is unavailable too, beat tries both until one
    takes the call, or it has been sent twice without an answer.
    """

    def __init__(self, app: Any, broker: Broker) -> None:
        self._app = app
        self._broker = broker
        self._stored_in: dict[str, int] = {}
        """The silence in which each entry's call was last stored."""

    def start(self, scheduler: Any) -> None:
        """Replace the scheduler's producer, which connects before any entry is sent."""
        scheduler.producer = BoundedProducer(self._broker, verify=True)
        wrap_sending(scheduler, call, self._apply_async)

    def _apply_async(
        self,
        original: Callable[..., Any],
        entry: Any,
        producer: Any = None,
        advance: bool = True,  # noqa: FBT001, FBT002 - Celery's signature
        **options: Any,
    ) -> Any:
        was_unanswered = False
        while True:
            try:
                return original(entry, producer=producer, advance=advance, **options)
            except SchedulingError as error:
                failure = error.__context__
                if not isinstance(failure, NotTakenError) or (was_unanswered and failure.may_have_arrived):
                    raise
            was_unanswered |= failure.may_have_arrived
            advance = False
            send = partial(original, entry, producer=producer, advance=False, **options)
            try:
                return self._store(entry, send, failure, was_unanswered=was_unanswered)
            except TransientError as error:
                _logger.warning("neither the broker nor MongoDB takes the entry %s: %s", entry.name, error)
                time.sleep(_RETRY_S)

    def _store(self, entry: Any, send: Callable[[], Any], failure: NotTakenError, *, was_unanswered: bool) -> Any:
        silence = self._broker.deadline.silences
        is_overdue = isinstance(failure, NoAnswerError) and self._stored_in.get(entry.name) == silence
        if is_built_in(entry.task) or is_overdue:
            return self._app.AsyncResult("skipped")  # Beat only logs the id.
        with collected(self._app, self._app.conf.task_default_queue, follows=True) as canvas:
            result = send()
            if was_unanswered:
                for message in canvas.messages:
                    message.options[UNANSWERED] = True
        self._stored_in[entry.name] = silence
        _logger.warning("a worker will publish the entry %s, because that has failed: %s", entry.name, failure)
        return result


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
