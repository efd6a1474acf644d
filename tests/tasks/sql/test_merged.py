"""Unique and debounced calls from a SQL transaction, and the results of those that are merged."""

import contextvars
import json

import pytest
from celery.exceptions import TaskRevokedError

from tests.tasks.sql.relaying import committed, crash_after_storing, listener, run_once

pytestmark = pytest.mark.promise("T15")
long = pytest.mark.long


@pytest.fixture(params=["outbox", "cache+memory://"])
def backend(request, app):
    app.conf.result_backend = request.param
    app._backend_cache = None
    vars(app._local).pop("backend", None)
    return request.param


def calls(flows, connection, *values, **options):
    with committed(flows, connection):
        return [flows.value.apply_async((value,), unique_key="k", **options) for value in values]


def test_a_merged_call_that_is_moved_again_after_its_run_starts_no_other(flows, connection):
    flows.value.apply_async((0,), unique_key="k")
    calls(flows, connection, 1)
    crash_after_storing(flows)
    run_once(flows)
    calls(flows, connection, 2)
    flows.work()
    assert flows.ran("value") == [0, 2]


def test_a_debounced_call_that_is_moved_again_leaves_a_newer_one_alone(flows, connection):
    first, _ = calls(flows, connection, 0, 1, debounce=60)
    crash_after_storing(flows)
    with flows.app.outbox.tenant("default").transactions.begin() as opened:  # A direct call would join the rows.
        flows.value.apply_async((2,), unique_key="k", debounce=60, session=opened.session)
        opened.commit()
    before = flows.row(first)
    with committed(flows, connection):
        flows.value.apply_async((3,), unique_key="other", debounce=60)
    flows.relay.move()
    assert flows.row(first) == before
    assert json.loads(before["message"])["args"] == [2]


def test_an_old_debounced_call_is_recognized_in_a_different_batch(flows, connection):
    first, _ = calls(flows, connection, 0, 1, debounce=60)
    crash_after_storing(flows)
    flows.app.outbox.revoke(first.id)
    run_once(flows)
    (last,) = calls(flows, connection, 2, debounce=60)
    flows.relay.move()
    assert json.loads(flows.row(last)["message"])["args"] == [2]


@pytest.mark.usefixtures("backend")
def test_merged_calls_get_the_result_and_are_not_listed(flows, connection):
    results = calls(flows, connection, 1, 2, 3)
    ids = [result.id for result in results]
    flows.work()
    assert [(result.id, result.duplicate) for result in results] == [(task_id, None) for task_id in ids]
    assert [flows.result(result) for result in results] == [1, 1, 1]
    assert [task.task_id for task in flows.app.outbox.find_tasks().page().tasks] == ids[:1]


@long
@pytest.mark.usefixtures("backend")
@pytest.mark.parametrize("end", ["failure", "revoke", "cancel"])
def test_merged_calls_share_a_failure_or_revocation(flows, connection, end):
    flows.broken.add(1)
    _, merged = calls(flows, connection, 1, 2)
    flows.relay.move()
    if end == "revoke":
        flows.app.AsyncResult(merged.id).revoke()
    elif end == "cancel":
        flows.app.outbox.find_tasks(merged.id).change("cancel", by="ann", why="test")
    flows.work()
    with pytest.raises(OSError if end == "failure" else TaskRevokedError):
        flows.result(merged)
    assert flows.ran("value") == []


@long
def test_revoking_a_merged_call_runs_the_undo_of_its_failed_task(flows, connection):
    def book(task):
        task.step.add_undo("book", flows.value.si("undone"), on_failure=False)
        task.step.run("book", lambda: 1 / 0)

    task = flows.flow(book, unique_key="k")
    with committed(flows, connection):
        _, merged = task.delay(), task.delay()
    flows.work()
    assert flows.ran("value") == []
    flows.app.outbox.revoke(merged.id)
    flows.work()
    assert flows.ran("value") == ["undone"]


def test_a_call_that_is_merged_into_a_running_task_gets_its_result(flows, connection, backend):
    merged = []

    def slow(_task):
        if not merged:
            with connection.transaction():
                merged.append(contextvars.Context().run(task.apply_async, session=connection))  # Not its own call.
            assert flows.relay.move() == 1
        return "done"

    task = flows.flow(slow, unique_key="k", unique_until="finished")
    task.delay()
    flows.work()
    flows.work()  # It passes on the ordering key of the copy.
    assert flows.result(merged[0]) == "done"
    copies = flows.app.outbox.find_tasks(name="outbox.copy_result").page().tasks
    assert len(copies) == (backend != "outbox")


def test_a_call_that_is_revoked_before_its_move_takes_no_other_with_it(flows, connection):
    first, _, last = calls(flows, connection, 1, 2, 3, debounce=0)
    flows.app.outbox.revoke(first.id, last.id)
    flows.work()
    assert flows.ran("value") == [2]


def test_the_id_of_a_merged_call_leads_to_its_task(flows, connection):
    outbox = flows.app.outbox
    listen = listener(flows, 2, unique_key="k")
    with committed(flows, connection):
        first, merged = listen.delay(), listen.delay()
        outbox.signal(merged.id, "note", 0)
    flows.work()
    outbox.signal(merged.id, "note", 1)
    flows.work()
    assert flows.result(first) == [0, 1]
    assert outbox.find_tasks(merged.id).page().tasks[0].task_id == first.id
    assert outbox.task(merged.id).task.task_id == first.id


@long
def test_a_waiting_caller_gets_the_result_from_redis(deploy, connection):
    shop = deploy()
    assert shop.app.conf.result_backend.startswith("redis")
    shop.worker()
    results = []
    for number in range(3):
        with connection.transaction():
            results.append(shop.add.apply_async((number, 10), unique_key="k", debounce=3, session=connection))
    assert [results[1].get(30), shop.app.AsyncResult(results[2].id).get(30), results[0].get(30)] == [12, 12, 12]
