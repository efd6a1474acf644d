"""Stored tasks and events for the tests of searches."""

import json
from datetime import timedelta

from outbox_core import Outbox
from outbox_core.common.tags import tag_entries
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.store.effects_codec import task_document
from outbox_core.events.append import new_event
from outbox_core.events.staged_events import staging_calls
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.wiring import ProcessResources
from tests.stores.profiling import profiled

DONE = {"state": "done", "outcome": "delivered"}
FAILED = {"state": "failed", "error_class": "OSError", "error_at": "a.py:1"}
USER = {"user": 42}
WAITING = "waiting for a worker to match it"
OPERATOR = {"by": "ann", "why": "test", "rate": 100_000}
DAY = timedelta(days=1)


def inherited(**tags):
    return {"tags": tag_entries(tags)}


def given(**tags):
    return {"tags": [*tag_entries(tags), *tag_entries(tags, top=True)]}


def keys_read(harness, read):
    commands = []
    with profiled(harness.database, commands):
        result = read()
    return result, sum(command.get("keysExamined", 0) for command in commands)


def stage(outbox, tenant, *event_ids):
    events = [new_event(outbox.runtime.entropy, type="order.placed", event_id=one) for one in event_ids]
    outbox.tenant(tenant).part(MongoStagedEvents).add(staging_calls(tenant, outbox.runtime, events))


def outbox_on(harness):
    outbox = Outbox.from_settings()
    outbox._resources.swap(ProcessResources(harness.store, harness.runtime(), None, None))
    return outbox


def row(now, task_id, *args, tenant="default", name="shop.ship", kwargs=None, **fields):
    message = json.dumps({"args": args, "kwargs": kwargs or {}, "root_id": "17"})
    task = NewTask(tenant_id=tenant, task_id=str(task_id), bot_id=name, message=message)
    return {**task_document(task, now - DAY, (), 0), **fields}


def ids(tasks):
    return sorted(task.task_id for task in tasks)
