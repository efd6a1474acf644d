"""Create and replace a task's schedule, keeping its history and its pause."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.django_schemas import SCHEMA_HEADER
from outbox_core.engine.model.call_messages import read_message
from outbox_core.errors import DefinitiveError, InvalidInputError
from outbox_core.tasks.periodic.firing import stored_call, with_due_kept
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import StoredSchedule

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.periodic.stored import Definition
    from outbox_core.tasks.runtime import TaskRuntime

_MAX_FORMER = 50


def readable(document: Mapping[str, Any] | None) -> StoredSchedule | None:
    """Decode a schedule, or return None if it is missing or damaged."""
    with suppress(InvalidInputError):
        return StoredSchedule.of(document) if document else None
    return None


def defined(old: StoredSchedule | None, definition: Definition, now: datetime) -> StoredSchedule:
    """Return a schedule with a new definition. An occurrence that is due already is kept."""
    next_at = definition.timing.after(now)
    if old is None:
        return StoredSchedule(definition=definition, changed_at=now, next_at=next_at)
    if old.definition.timing == definition.timing:
        next_at = old.next_at or next_at
    else:
        with suppress(InvalidInputError):  # The old expression is damaged.
            old = with_due_kept(old, now)
    former = old.former
    if definition.app and old.definition.version != definition.version:
        former = [*former, old.definition.version][-_MAX_FORMER:]
    return replace(old, definition=definition, changed_at=now, next_at=next_at, former=former, ended_at=None)


def write(
    store: Store,
    runtime: TaskRuntime,
    read: Mapping[str, Any] | None,
    schedule: StoredSchedule,
    transaction: Transaction | None = None,
) -> bool:
    """Store a schedule in place of the document that was read. Returns False if that has changed meanwhile."""
    values = schedule.document(runtime.entropy.token())
    if read is None:
        return store.part(MongoTaskSchedules).add(schedule.definition.key, values, transaction)
    return store.part(MongoTaskSchedules).update([(read, values)], transaction)


def save(store: Store, runtime: TaskRuntime, definition: Definition, transaction: Transaction | None) -> StoredSchedule:
    """Create or replace a schedule. One that is unchanged costs a read and no write."""
    while True:
        read = store.part(MongoTaskSchedules).get(definition.key, transaction)
        old = readable(read)
        if read and old and old.definition == definition and read.get("fire_at") == old.fire_at:
            return old
        if old and len({_schema(old.definition), _schema(definition)} - {None}) > 1:
            raise InvalidInputError(
                f"name: another schema has the schedule {definition.name!r}; pass tenant= or another name"
            )
        schedule = defined(old, definition, store.maintenance.now())
        if write(store, runtime, read, schedule, transaction):
            return schedule


def _schema(definition: Definition) -> object:
    with suppress(DefinitiveError):
        return read_message(stored_call(definition).message).get(SCHEMA_HEADER)
    return None
