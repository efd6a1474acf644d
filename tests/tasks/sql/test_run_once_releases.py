"""`run_once` in a workflow that a release changes while it waits."""

import json
from contextlib import suppress
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox as commands
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T04")


@pytest.fixture
def service(flows):
    return Service(flows)


@pytest.fixture
def departures(app, monkeypatch):
    def check():
        words = ["tasks", "check", "--yes", "--json"]
        with monkeypatch.context() as patch:
            patch.setattr(type(app.outbox), "close", lambda _: None)
            result = CliRunner().invoke(commands, words, obj=SimpleNamespace(app=app), catch_exceptions=False)
        return [group["place"] for group in json.loads(result.stdout)["departures"]]

    return check


def waits(step):
    step.wait_for("review")


def books_first(ledger):
    def code(step):
        ledger.book_once()
        waits(step)

    return code


def receipts(ledger):
    return ledger.admin.execute("SELECT xmin::text, ctid::text, * FROM outbox.receipts").fetchall()


def test_a_new_write_before_the_open_wait_holds_the_task(service, ledger):
    service.start(waits)
    service.release(books_first(ledger))
    service.signal("review")
    assert (service.held_at, ledger.count(), ledger.results()) == ("run_once 'book'", 0, [])

    service.release(lambda step: [waits(step), ledger.book_once()])
    service.resume()
    assert (service.state, ledger.count()) == ("succeeded", 1)


def test_a_renamed_step_does_not_repeat_its_write(service, ledger):
    service.start(lambda step: [step.run("bill", ledger.book_once), waits(step)])
    service.release(lambda step: [step.run("bill pages", ledger.book_once), waits(step)])
    service.signal("review")
    assert (service.held_at, ledger.count()) == ("step 'bill pages'", 1)


def test_a_write_without_a_receipt_ends_a_replay(service, ledger, departures):
    service.start(waits)
    service.release(books_first(ledger))
    assert departures() == ["run_once 'book'"]
    assert (ledger.count(), receipts(ledger)) == (0, [])


def test_a_replay_reads_a_receipt_without_changing_it(service, ledger, departures):
    service.start(books_first(ledger))
    before = receipts(ledger)
    assert departures() == []
    assert receipts(ledger) == before
    service.signal("review")
    assert (service.state, ledger.count()) == ("succeeded", 1)


def test_a_call_in_the_function_is_not_a_call_outside_a_step(flows, ledger, connection):
    service = Service(flows, allow=["workflow-changed"])

    def code(step):
        with connection.transaction():
            ledger.outbox.run_once("mail", lambda: flows.value.delay("mail").id, session=connection)
        waits(step)

    service.start(waits)
    service.release(code)
    service.signal("review")
    flows.work()
    assert (service.state, service.done) == ("succeeded", ["mail"])


def test_a_write_that_was_rolled_back_may_be_tried_again_before_the_wait(service, ledger, connection):
    def create(task):
        with suppress(KeyError):
            ledger.outbox.run_once("create", {}.popitem, session=connection)
        connection.commit()
        waits(task.step)

    service.flows.flow(create).apply_async(task_id="one")
    service.flows.work()
    service.signal("review")
    assert service.state == "succeeded"
