"""`run_once` does not give the receipt of one write to another."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from contextvars import copy_context
from datetime import UTC, datetime
from io import StringIO
from itertools import count
from uuid import UUID

import psycopg
import pytest
from celery import chord

from outbox_core import Batch, install
from outbox_core.errors import InvalidInputError, OutboxWarning, RetryLater, StrictModeError
from outbox_core.testing import OutboxTest
from tests.tasks.sql import async_sessions
from tests.tasks.sql.ledger import BOOK
from tests.tasks.sql.once import outcome

pytestmark = pytest.mark.promise("T04")

REFUSED = "give each write its own name, as in f'book:{item.id}'"
CHANGED = "receipt-arguments-changed"


def test_a_loop_is_refused(flows, ledger):
    with pytest.raises(InvalidInputError, match=REFUSED):
        outcome(flows, lambda _: [ledger.book_once(line) for line in range(3)])
    assert ledger.count() == 1


def test_a_loop_is_refused_if_every_use_is_a_read(flows, ledger):
    def pay(task):
        for month in range(task.request.retries + 1):
            ledger.book_once(month)
        return task.request.retries or task.retry(countdown=0)

    with pytest.raises(InvalidInputError, match=REFUSED):
        outcome(flows, pay)


@pytest.mark.parametrize("kind", ["list", "iterator", "file", "cursor"])
def test_an_argument_that_the_function_consumes_is_refused(flows, ledger, connection, kind):
    def pay(_task):
        lines, take = {
            "list": ([1, 2], list.pop),
            "iterator": (iter([1, 2]), next),
            "file": (StringIO("1\n2\n"), StringIO.readline),
            "cursor": (connection.execute("SELECT generate_series(1, 2)"), psycopg.Cursor.fetchone),
        }[kind]
        for _ in range(2):
            ledger.outbox.run_once("book", take, lines, session=connection)

    with pytest.raises(InvalidInputError, match=REFUSED):
        outcome(flows, pay)


def test_run_once_repeated_fires(flows, ledger):
    def pay(_task):
        for _ in range(2):
            with suppress(Exception):
                ledger.book_once(1)

    result = flows.flow(pay).delay()
    for _ in range(2):  # The operator's retry finds the first write's receipt both times.
        flows.work()
        with pytest.raises(StrictModeError, match=r"task pay: run_once 'book'.*its own name.*run-once-repeated"):
            flows.result(result)
        ledger.outbox.find_tasks(result.id).change("retry", by="ops", why="a test")
    install(flows.app, allow="run-once-repeated:pay")
    flows.work()
    assert (flows.result(result), ledger.count()) == (None, 1)


def test_an_equal_write_is_refused_in_one_transaction_after_a_crash(flows, ledger, connection):
    def pay(task):
        with connection.transaction():
            for _ in range(task.request.retries + 1):
                ledger.book_once(1)
        return task.request.retries or task.retry(countdown=0)

    with pytest.raises(StrictModeError, match="run-once-repeated"):
        outcome(flows, pay)


@pytest.mark.parametrize("is_savepoint", [False, True])
def test_what_was_rolled_back_can_be_repeated_in_every_run(flows, ledger, connection, is_savepoint):
    def pay(task):
        with connection.transaction() if is_savepoint else nullcontext():
            for rolls_back in (True, True, False):
                with connection.transaction(force_rollback=rolls_back):
                    booked = ledger.book_once(1)
        return booked if task.request.retries == 2 else task.retry(countdown=0)

    assert (outcome(flows, pay), ledger.count()) == (3, 1)


def test_the_halves_of_a_failed_batch_skip_their_writes(flows, ledger):
    def pay(_task, calls):
        for call in calls:
            ledger.book_once(call)
        if any(call.args[0] == "bad" for call in calls):
            raise SystemExit

    task = flows.flow(pay, batch=Batch(wait=0))
    with OutboxTest(app=flows.app) as kit:
        results = [task.delay(item) for item in ("good", "good", "bad")]
        kit.run_to_the_end()
        assert ([result.state for result in results], ledger.count()) == (["SUCCESS", "SUCCESS", "FAILURE"], 3)


def test_run_once_repeated_passes_in_a_retry(flows, ledger, recwarn):
    outcome(flows, lambda task: (ledger.book_once(1), task.request.retries or task.retry(countdown=0)))
    assert (ledger.count(), list(recwarn)) == (1, [])


def test_receipt_arguments_changed_fires_for_the_item_that_takes_a_failed_steps_place(flows, ledger):
    pending = ["a", "b"]

    def pay(item):
        ledger.book_once(item)
        pending.remove(item)
        raise OSError

    with pytest.raises(StrictModeError, match=CHANGED):
        outcome(
            flows, lambda task: task.step.run("pay", pay, pending[0]), autoretry_for=(OSError,), default_retry_delay=0
        )
    assert pending == ["b"]


def test_a_transaction_can_be_repeated_on_a_new_connection(flows, ledger, server):
    def book(cursor, _line):
        return cursor.execute(BOOK).fetchone()[0]

    def transact(line, end):
        with psycopg.connect(server.url) as session:
            booked = ledger.outbox.run_once("book", book, session.cursor(), line, session=session)
            getattr(session, end)()
        return booked

    assert outcome(flows, lambda _: [transact(1, "rollback"), transact(2, "commit")]) == [1, 2]


def ignore(_task, _step): ...


@pytest.mark.parametrize(
    "then",
    [
        ignore,
        lambda task, _: task.retry(countdown=0),
        lambda task, _: task.replace(task.app.tasks["value"].s("replaced")),
        lambda task, _: task.step.run("mail", task.app.tasks["value"], "mail"),
        lambda _, step: step and step.sleep("pause", "1h"),
        lambda *_: {}["missing"],
    ],
)
@pytest.mark.parametrize("in_step", [False, True])
def test_a_caught_refusal_fails_the_task(flows, ledger, then, in_step):
    def book_two():
        ledger.book_once(1)
        ledger.book_once(2)

    def pay(task):
        step = task.step if in_step else None
        with suppress(Exception):
            step.run("book", book_two) if step else book_two()
        then(task, step)

    result = flows.flow(pay).delay()
    flows.work()
    with pytest.raises(InvalidInputError, match=REFUSED):
        flows.result(result)
    assert flows.runs == []
    assert flows.row(result).get("retries", 0) == 0


def test_a_step_that_catches_a_refusal_is_not_finished(flows, ledger):
    names = ["book", "book"]

    def book_two():
        for line, name in enumerate(names):
            with suppress(Exception), ledger.connection.transaction():
                ledger.outbox.run_once(name, ledger.book, line, session=ledger.connection)

    result = flows.flow(lambda task: task.step.run("book", book_two)).delay()
    flows.work()
    names[1] = "book another"
    ledger.outbox.find_tasks(result.id).change("retry", by="ops", why="fixed")
    flows.work()
    assert (flows.result(result), ledger.count()) == (None, 2)


def test_a_later_run_that_gets_the_receipt_for_another_item_is_reported(flows, ledger):
    def pay(task):
        ledger.book_once(task.request.retries)
        return task.request.retries or task.retry(countdown=0)

    with pytest.warns(OutboxWarning, match="run_once 'book' with new arguments.*result-of-other-arguments"):
        outcome(flows, pay)
    assert ledger.count() == 1


def test_threads_share_the_names_of_their_run(flows, ledger):
    def pay(_task):
        with ThreadPoolExecutor(1) as threads:
            for line in range(2):
                threads.submit(copy_context().run, ledger.book_once, line)

    with pytest.raises(InvalidInputError, match=REFUSED):
        outcome(flows, pay)


@pytest.mark.parametrize("lines", [[1, 2], [1, 1]])
def test_an_async_loop_is_refused(flows, ledger, server, lines):
    @flows.app.task(shared=False)
    async def pay():
        async with async_sessions.opened("session+asyncpg", server.url) as session:
            for line in lines:
                await ledger.outbox.arun_once("book", asyncio.sleep, 0, line, session=session)

    result = pay.delay()
    flows.work()
    with pytest.raises(InvalidInputError, match="each write its own name"):
        flows.result(result)


def test_only_the_refused_call_of_a_batch_fails(flows, ledger):
    def pay(_task, calls):
        for call in calls:
            for line in call.args:
                with suppress(InvalidInputError):
                    ledger.book_once(call, line)

    task = flows.flow(pay, batch=Batch(wait=0))
    with OutboxTest(app=flows.app) as kit:
        results = [task.delay(1, 1), task.delay(1, 2), task.delay(3)]
        kit.run_to_the_end()
        assert [result.state for result in results] == ["FAILURE", "FAILURE", "SUCCESS"]


def test_a_bot_is_refused_within_a_run_only(app, ledger):
    lines = count()

    def pay(_run):
        line = next(lines)
        ledger.book_once(line)
        if line == 0:
            raise RetryLater(1)
        with pytest.raises(InvalidInputError, match=REFUSED):
            ledger.book_once("other")

    with OutboxTest(app=app, bots={"pay": pay}) as kit:
        app.outbox.subscribe("acme", "payments", "pay", types=["order"])
        app.outbox.publish("order", tenant="acme")
        kit.run_to_the_end()
        kit.assert_dead("pay", says="give each write its own name")
    assert next(lines) == 2


def test_an_eager_call_and_an_item_of_a_map_are_refused(flows, ledger):
    @flows.app.task(shared=False)
    def pay(lines):
        return [ledger.book_once(line) for line in lines]

    with pytest.raises(InvalidInputError, match=REFUSED):
        pay.apply([[1, 2]], throw=True)
    result = pay.map([[1], [2], [3, 4]]).delay()
    flows.work()
    with pytest.raises(InvalidInputError, match=REFUSED):
        flows.result(result)
    assert ledger.count() == 4


def test_an_eager_call_that_catches_a_refusal_fails(flows, ledger):
    @flows.app.task(shared=False)
    def pay():
        for line in range(2):
            with suppress(Exception):
                ledger.book_once(line)

    with pytest.raises(InvalidInputError, match=REFUSED):
        pay.apply(throw=True)


def paging(flows, ledger, **options):
    def pay(task, page):
        booked = ledger.book_once()
        return booked if page else task.retry([page + 1], countdown=0)

    return flows.flow(pay, **options)


def test_receipt_arguments_changed_fires_unless_it_is_allowed(flows, ledger):
    task = paging(flows, ledger, autoretry_for=(Exception,))
    result = task.delay(0)
    flows.work()
    with pytest.raises(StrictModeError, match=f"{CHANGED}:pay"):
        flows.result(result)

    install(flows.app, allow=f"{CHANGED}:pay")
    result = task.delay(0)
    flows.work()
    assert flows.result(result) == 2


def test_changed_arguments_are_found_in_eager_calls_and_batches(flows, ledger):
    def import_pages(_task, calls):
        for call in calls:
            ledger.book_once(call)
            call.retry(args=[1], countdown=0)

    assert CHANGED in str(paging(flows, ledger).apply([0]).result)
    with OutboxTest(app=flows.app) as kit:
        result = flows.flow(import_pages, batch=Batch(wait=0)).delay(0)
        kit.run_to_the_end()
        assert CHANGED in str(result.result)


@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_receipt_arguments_changed_passes(flows, ledger, serializer):
    """The receipt is written after the arguments have changed, and the later runs pass other values to `run_once`."""
    runs = count()

    def pay(task, order):
        run = next(runs)
        if run == 0:
            task.retry([{"id": UUID(int=1), "at": datetime.now(UTC), "lines": (1, 2)}], countdown=0)
        if run == 3:
            order["seen"] = True
        booked = ledger.book_once(run)
        if run == 1:
            raise RetryLater(0)
        return booked if run == 3 else task.retry(countdown=0)

    flows.app.conf.accept_content = ["json", "pickle"]
    with OutboxTest(app=flows.app) as kit:
        result = flows.flow(pay, serializer=serializer).delay({})
        kit.run_to_the_end()
        assert result.get(1) == ledger.count() == 1


@pytest.mark.parametrize("size", [1, 2_000_000])
def test_a_plain_retry_changes_neither_large_arguments_nor_the_results_of_a_chord(flows, ledger, size):
    def pay(task, *_):
        booked = ledger.book_once()
        return booked if task.request.retries else task.retry(countdown=0)

    task = flows.flow(pay)
    task.delay("x" * size)
    chord([flows.value.s(1), flows.value.s(2)], task.s("x" * size)).delay()
    flows.work()
    assert ledger.count() == 2
    assert list(ledger.outbox.find_tasks(state="failed")) == []


def test_the_check_can_be_allowed(flows, ledger):
    install(flows.app, allow=[f"{CHANGED}:pay"])
    result = paging(flows, ledger).delay(0)
    flows.work()
    assert flows.result(result) == 1


def test_receipts_are_compatible_with_release_0_5(flows, ledger):
    """That release stores only the JSON, and reads it with `json.loads`."""

    def pay(task, page):
        booked = ledger.book_once()
        if page:
            return booked
        (stored,) = ledger.admin.execute("SELECT result FROM outbox.receipts").fetchone()
        assert json.loads(stored) == 1
        assert stored.replace(" ", "0").replace("\t", "1").split()[:2] == [
            "111110000000000111101010000011110",
            "01101111010010011100110110111101",
        ]
        ledger.admin.execute("UPDATE outbox.receipts SET result = '1'")
        return task.retry([1], countdown=0)

    result = flows.flow(pay).delay(0)
    flows.work()
    assert flows.result(result) == ledger.count() == 1
