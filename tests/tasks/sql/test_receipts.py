"""The retention, erasure and cost of the receipts of `run_once`."""

from datetime import timedelta
from unittest import mock

import pytest

from outbox_core import Match
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.errors import DefinitiveError
from outbox_core.operations.erasing.tenant import TenantErasure
from outbox_core.postgres.database import Queries
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.promise("T25")


@pytest.fixture
def pay(flows, ledger):
    def book(_task):
        booked = ledger.book_once()
        flows.do("bank")
        return booked

    task = flows.flow(book)

    def run(tenant="default"):
        result = task.apply_async(task_id="payment", tenant=tenant)
        flows.work(tenant)
        return result

    return run


@pytest.fixture
def effects(mongo_harness):
    return mongo_harness.database[EFFECTS]


def test_a_failed_task_keeps_its_receipt(flows, ledger, pay):
    flows.broken.add("bank")
    pay()
    for _ in range(2):
        ledger.review_after(days=365)
    assert ledger.results() == ["1"]


def test_a_receipt_outlasts_its_task_without_its_result(ledger, pay, effects):
    pay()
    effects.delete_many({})
    ledger.review_after(days=7)
    ledger.review_after(days=29)
    assert ledger.results() == [None]
    ledger.review_after(days=1)
    assert ledger.results() == []


def test_a_task_that_is_stored_again_does_not_write_again(flows, ledger, pay, effects):
    pay()
    effects.delete_many({})
    assert flows.result(pay()) == 1
    effects.delete_many({})
    ledger.review_after(days=1)
    assert DefinitiveError.__name__ in str(flows.row(pay()))
    assert ledger.count() == 1


def test_an_id_that_is_free_again_is_a_new_task(ledger, pay, effects):
    pay()
    effects.delete_many({})
    ledger.admin.execute("UPDATE outbox.receipts SET live_at = live_at - interval '7 days'")
    pay()
    assert ledger.results() == ["2"]


@pytest.mark.parametrize("reviewed", [False, True])
@pytest.mark.parametrize(("minutes", "keeps_id", "writes"), [(61, False, 2), (30, False, 1), (61, True, 1)])
def test_keep_for_decides_when_an_id_is_free(flows, ledger, effects, reviewed, minutes, keeps_id, writes):
    task = flows.flow(ledger.book_once, keep_for="1h")
    task.apply_async(task_id="sync")
    effects.update_many({}, {"$set": {"keeps_id": keeps_id}})
    flows.work()
    effects.delete_many({})
    ledger.admin.execute("UPDATE outbox.receipts SET live_at = live_at - %s", [timedelta(minutes=minutes)])
    task.AsyncResult("sync").forget()  # Celery does not overwrite a success.
    result = task.apply_async(task_id="sync")
    if reviewed:
        ledger.review_after(days=0)
    flows.work()
    assert flows.result(result) == ledger.count() == writes


def test_a_child_keeps_its_receipt_when_its_parent_is_retried(flows, ledger, effects):
    def child(task):
        booked = ledger.book_once()
        if flows.broken:
            raise task.retry(countdown=600)
        return booked

    call = flows.flow(child).s()
    flows.broken.add("bank")
    result = flows.flow(lambda task: task.step.call("book", call)).delay()
    flows.work()
    age = timedelta(days=8)
    for row in effects.find():
        effects.update_one({"_id": row["_id"]}, {"$set": {"created_at": row["created_at"] - age}})
    ledger.admin.execute("UPDATE outbox.receipts SET live_at = live_at - %s", [age])
    for _ in range(2):
        flows.work()
        assert ledger.outbox.find_tasks(name=call.task).change("cancel", by="ada", why="test").settled == 1
        flows.work()
        assert ledger.outbox.find_tasks(state="failed").change("retry", by="ada", why="test").settled == 1
    ledger.review_after(days=0)
    flows.broken.clear()
    flows.work()
    assert flows.result(result) == ledger.count() == 1


def test_the_receipts_of_another_app_are_left_alone(ledger, pay, effects):
    pay()
    ledger.admin.execute("UPDATE outbox.receipts SET mongo_db = 'other'")
    effects.delete_many({})
    ledger.review_after(days=365)
    pay()
    assert ledger.results() == ["1", "2"]


def test_erasing_a_task_and_a_tenant(ledger, pay):
    pay("acme")
    pay("acme2")
    ledger.outbox.find_tasks(tenant="acme", state="succeeded").change("erase", by="ada", why="test")
    assert ledger.results() == [None, "2"]
    ledger.admin.execute("UPDATE outbox.receipts SET result = 'of a frozen worker' WHERE result IS NULL")
    ledger.review_after(days=1)
    assert ledger.results() == [None, "2"]
    list(TenantErasure(ledger.outbox, "acme").erase(operator_request("ada", "test", "first")))
    assert ledger.results() == ["2"]


def test_erasing_an_event_erases_the_results_of_its_task_and_bot(app, flows, ledger):
    flows.flow(ledger.book_once, on=Match(types=["order"]))
    with OutboxTest(app=app, bots={"pay": lambda _run: ledger.book_once()}) as kit:
        app.outbox.subscribe("acme", "payments", "pay", types=["order"])
        app.outbox.publish("order", tenant="acme")
        kit.run_to_the_end()
        assert ledger.results() == ["1", "2"]
        app.outbox.find_events(tenant="acme", type="order").erase(by="ada", why="test")
        assert ledger.results() == [None, None]


def test_it_adds_no_mongodb_command_and_other_tasks_send_no_sql(flows, ledger, mongo_harness):
    database = mongo_harness.database

    def commands(task):
        before = database["system.profile"].count_documents({"ns": database[EFFECTS].full_name})
        task.delay(1)
        ledger.outbox.run_slice("default")
        return database["system.profile"].count_documents({"ns": database[EFFECTS].full_name}) - before

    commands(flows.value)
    database.command("profile", 2)
    try:
        with mock.patch.object(Queries, "_run", autospec=True, side_effect=Queries._run) as statements:
            plain = commands(flows.value)
        assert statements.call_count == 0
        assert commands(flows.flow(ledger.book_once)) == plain > 0
    finally:
        database.command("profile", 0)
        database["system.profile"].drop()
    assert ledger.count() == 1
