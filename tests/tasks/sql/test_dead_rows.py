"""A row that cannot be relayed becomes a dead letter, and an outage makes none."""

import base64
import os

import pytest

from outbox_core.errors import (
    AccessDeniedError,
    ContentionError,
    RetryLater,
    TransientError,
    UnclearCommitError,
    UnreachableError,
)
from outbox_core.operations.masking import for_display
from outbox_core.tasks.sql import relay
from outbox_core.tasks.sql.rows import SqlRow
from tests.tasks.sql.relaying import committed, failed

pytestmark = pytest.mark.promise("T15")
OPERATOR = {"by": "ann", "why": "test"}


def letter(flows):
    """Return the only dead letter as an operator sees it."""
    (task,) = failed(flows)
    shown = for_display(flows.app.outbox.effect(flows.effect_id(task.task_id)))
    assert "hunter2" not in repr(shown)
    assert '"args": "(' in shown["message"]
    assert shown["last_error"].endswith("retry this task once that is fixed, or cancel it")
    return shown


@pytest.mark.parametrize(
    ("payload", "error"),
    [
        ("hunter2", "an unreadable row of 7 characters"),
        ('{"format":4,"calls":"hunter2"}', "it has format 4, and this release reads up to 3; upgrade the workers"),
        pytest.param(None, "an unreadable row of 10000000 characters", marks=pytest.mark.long),
    ],
)
def test_an_unreadable_row_blocks_nothing_and_can_be_cancelled(flows, connection, payload, error):
    with committed(flows, connection):
        flows.value.apply_async((1,), ordering_key="k")
        text = payload or base64.b85encode(os.urandom(8_000_000)).decode()
        connection.execute("INSERT INTO outbox.calls (payload) VALUES (%s)", [text])
        flows.value.apply_async((2,), ordering_key="k")
    flows.work()
    shown = letter(flows)
    assert (flows.ran("value"), error in shown["last_error"]) == ([1, 2], True)
    flows.app.outbox.find_tasks(shown["event_id"]).change("cancel", **OPERATOR)
    assert flows.unfinished() == {}


@pytest.mark.long
def test_a_row_that_mongodb_refuses_can_be_retried(flows, connection, mongo_harness):
    database = mongo_harness.database
    flows.app.outbox.require_schema()
    database.command("collMod", "trigger_effects", validator={"message": {"$not": {"$regex": "hunter2"}}})
    try:
        with committed(flows, connection):
            refused = flows.value.apply_async(("hunter2",), argsrepr="(secret)")
            flows.value.delay(2)
        flows.work()
    finally:
        database.command("collMod", "trigger_effects", validator={})
    shown = letter(flows)
    assert f"the call value[{refused.id}]" in shown["last_error"]
    assert "failed validation" in shown["last_error"]
    flows.app.outbox.find_tasks(shown["event_id"]).change("retry", **OPERATOR)
    flows.work()
    assert (flows.ran("value"), flows.unfinished()) == ([2, "hunter2"], {})


@pytest.mark.parametrize(("task_id", "error"), [("unknown", "there is no task"), ("finished", "has finished")])
def test_a_signal_without_a_recipient_is_a_dead_letter(flows, connection, task_id, error):
    flows.value.apply_async((1,), task_id="finished")
    flows.work()
    with committed(flows, connection):
        flows.app.outbox.signal(task_id, "note", "hunter2")
        flows.value.delay(2)
    flows.work()
    text = letter(flows)["last_error"]
    assert (f"the signal 'note' for task {task_id}" in text, error in text, flows.ran("value")) == (True, True, [1, 2])


def refuse(monkeypatch, error, when):
    store_rows = relay.store_rows

    def refusing(store, runtime, rows, hold=None):
        if when(rows):
            raise error
        store_rows(store, runtime, rows, hold)

    monkeypatch.setattr(relay, "store_rows", refusing)


def test_an_outage_sets_no_row_aside(flows, connection, monkeypatch):
    outbox = flows.app.outbox
    with committed(flows, connection):
        for number in range(3):
            flows.value.apply_async((number,), ordering_key="k")
    for kind in (UnreachableError, AccessDeniedError, UnclearCommitError, ContentionError):
        with monkeypatch.context() as patch:
            refuse(patch, kind("down"), bool)
            for _ in range(5):
                with pytest.raises(kind):
                    flows.relay.move()
            with pytest.raises(RetryLater):
                relay.store_set_aside(outbox.store, outbox.runtime, SqlRow(0, "", None))
    assert flows.unfinished() == {}
    flows.work()
    assert flows.ran("value") == [0, 1, 2]


def test_a_batch_that_is_too_large_is_divided(flows, connection, monkeypatch):
    with committed(flows, connection):
        for number in range(7):
            flows.value.apply_async((number,), ordering_key="k")
    refuse(monkeypatch, ContentionError("too large for the cache"), lambda rows: len(rows) > 2)
    assert flows.relay.move() == 7
    flows.work()
    assert flows.ran("value") == list(range(7))


def test_a_row_that_keeps_failing_while_mongodb_answers_is_set_aside(flows, connection, monkeypatch):
    with committed(flows, connection):
        for value in (1, "hunter2", 2):
            flows.value.delay(value)
    error = TransientError("OperationFailure: odd, full error: hunter2")
    refuse(monkeypatch, error, lambda rows: any("hunter2" in row.payload for row in rows))
    for _ in range(2):
        with pytest.raises(TransientError):
            flows.relay.move()
    flows.work()
    assert sorted(flows.ran("value")) == [1, 2]
    assert "MongoDB keeps refusing it (OperationFailure: odd)" in letter(flows)["last_error"]
