"""A scenario for each workflow of the manual and the examples, which must hold in every round of `with_faults`.

This is a script because the programs register tasks for the whole process, often under the same names.
Its arguments are those that `programs.workflows` yields. It prints the number of faults that it has injected.
"""

import os
import sys
from collections import defaultdict
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest import mock

from bson import ObjectId
from celery import Celery
from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import PyMongoError

from outbox_core import AskRefusedError, DurableTask, OutboxTransaction, StepTimeoutError, install
from outbox_core.testing import OutboxTest
from outbox_core.workflows.api import Steps
from tests.manual.programs import programs_of

SCENARIOS = {}
shop = ModuleType("shop")
faults = []


def scenario(path, function):
    """Register the scenario for the workflows of this name in a file. It gets the code of their program."""

    def register(check):
        SCENARIOS[path, function] = check
        return check

    return register


def run(code, **names):
    vars(shop).update(names)
    exec(compile(code, "<program>", "exec", dont_inherit=True), vars(shop))  # noqa: S102 - the project's own code


def run_with_app(code, **names):
    """Run a program that leaves out its app."""
    app = Celery("shop")
    run(code, app=app, outbox=install(app, durable=["shop.*"]), DurableTask=DurableTask, **names)


def rounds(**options):
    for test in OutboxTest.with_faults(app=shop.app, **options):
        yield test
        if test.fault:
            faults.append(test.fault)


def signalled(test, result, name, value=None):
    """Check that a task waits, send its signal, and return its result."""
    test.run_for("1h")
    assert not result.ready(), result.result
    shop.outbox.signal(result.id, name, value)
    test.run_to_the_end()
    return result.get()


@contextmanager
def mocked_collections():
    """Replace a transaction's database and session, which are None in the kit, and yield the collections by name."""
    collections = defaultdict(mock.MagicMock)
    database = mock.MagicMock()
    database.__getitem__.side_effect = collections.__getitem__
    database.client.__getitem__.return_value = database
    with mock.patch.multiple(OutboxTransaction, database=database, session=mock.Mock(client=database.client)):
        yield collections


def inserted(collection):
    return [call.args[0] for call in collection.insert_one.call_args_list]


@scenario("README.md", "refund")
def readme(code):
    lines = []
    run(code, print=lines.append)
    for test in rounds():
        with test:
            lines.clear()
            signalled(test, shop.refund.delay(17), "approved", "Ann")
            assert lines == ["Please approve refund 17", "Refund 17 approved by Ann"]


@scenario("outbox_core/workflows/api.py", "fulfil")
def docstring(code):
    lines = []
    run_with_app(code, print=lines.append)
    for test in rounds():
        with test:
            lines.clear()
            assert signalled(test, shop.fulfil.delay(17), "approved", "Ann") == "Approved by Ann"
            assert lines == ["Reserved 17"]


@scenario("docs/how-to/release-workflow.md", "checkout")
def changed_result(code):
    run_with_app(code)
    for test in rounds():
        with test:
            assert signalled(test, shop.checkout.delay(), "approved") == {"cents": 1200, "currency": "EUR"}


@scenario("docs/how-to/release-workflow.md", "process")
def review(code):
    services = mock.Mock()
    run_with_app(code, rate={"good": 0.95, "poor": 0.5}.get, ask_reviewer=services.ask, bill=services.bill)
    services.ask.return_value = services.bill.return_value = None
    for is_accepted in (True, False):
        for test in rounds():
            with test:
                services.reset_mock()
                outcome = signalled(test, shop.process.delay("poor"), "review", is_accepted)
                good = shop.process.delay("good")
                test.run_to_the_end()
                assert (outcome, good.get()) == ("billed" if is_accepted else "rejected", "billed")
                billed = ["poor", "good"] if is_accepted else ["good"]
                assert services.mock_calls == [mock.call.ask("poor"), *map(mock.call.bill, billed)]


class OutOfStockError(Exception):
    pass


class Warehouse:
    """The functions that the guide to steps leaves to the application."""

    def __init__(self):
        self.lines = []
        self.errors = []

    def names(self):
        return {"charge_card": self.charge, "ship": self.ship, "refund": self.refund}

    def charge(self, order_id, key):
        assert key
        self.lines.append(f"charged {order_id}")
        return f"payment-{order_id}"

    def ship(self, order_id):
        if self.errors:
            raise self.errors.pop()
        self.lines.append(f"shipped {order_id}")

    def refund(self, payment):
        self.lines.append(f"refunded {payment}")


@scenario("docs/how-to/steps.md", "fulfil")
def approval(code):
    ledger = Path("ledger.txt")
    run(code)
    for test in rounds():
        with test:
            ledger.write_text("")
            signalled(test, shop.fulfil.delay(17), "approved", "Ann")
            unanswered = shop.fulfil.delay(18)
            test.run_for("8d")
            assert isinstance(unanswered.result, StepTimeoutError)
            assert ledger.read_text() == "charged 17\nshipped 17, approved by Ann\ncharged 18\n"


@scenario("docs/how-to/entities.md", "subscription")
def subscription(code):
    charges = {}
    run(code, __name__="billing")
    shop.charge = lambda _customer_id, plan, key: charges.setdefault(key, plan)
    ann = shop.subscription.s("ann")
    for test in rounds():
        with test:
            charges.clear()
            replies = []
            for plan in ("basic", "gold", "pro"):
                try:
                    replies.append(shop.outbox.ask(ann, "choose", plan)[:10])
                except AskRefusedError as error:
                    replies.append(str(error))
            test.run_for("50d")
            shop.outbox.signal(ann, "cancel")
            test.run_to_the_end()
            assert replies == ["2030-01-15", "there is no such plan", "2030-01-15"]
            assert list(charges.values()) == ["pro", "pro"]


@scenario("docs/how-to/steps.md", "quote")
def prices(code):
    run_with_app(code)
    for test in rounds():
        with test:
            result = shop.quote.delay(["book", "pen"])
            test.run_to_the_end()
            assert result.get() == 15
            test.assert_delivered(shop.price_of, times=2)


@scenario("docs/how-to/steps.md", "checkout")
def compensation(code):
    warehouse = Warehouse()
    run_with_app(code, **warehouse.names())
    cases = [
        ([], "SUCCESS", "shipped 18"),
        ([ConnectionError], "SUCCESS", "shipped 18"),
        ([ConnectionError] * 9, "FAILURE", "refunded payment-18"),
        ([OutOfStockError], "FAILURE", "refunded payment-18"),
    ]
    for errors, state, last_line in cases:
        for test in rounds():
            with test:
                warehouse.lines.clear()
                warehouse.errors = list(errors)
                result = shop.checkout.delay(18)
                test.run_to_the_end()
                assert result.state == state
                assert warehouse.lines == ["charged 18", last_line]


@scenario("docs/how-to/steps.md", "chase")
def polling(code):
    is_paid = mock.Mock()
    run_with_app(code, is_paid=is_paid, timedelta=timedelta)
    for answers, outcome in (([False, True], "paid"), ([False] * 7, "overdue")):
        for test in rounds():
            with test:
                is_paid.reset_mock()
                is_paid.side_effect = answers
                result = shop.chase.delay(17)
                test.run_to_the_end(within="8d")
                assert (result.get(), is_paid.call_count) == (outcome, len(answers))


@scenario("docs/how-to/steps.md", "review")
def progress(code):
    definition, _, call = code.rpartition("\n\n\n")
    run_with_app(f"from celery import group\n@app.task\ndef price_of(item): ...\n{definition}")
    page = (Path(__file__).parents[2] / "docs/how-to/steps.md").read_text("utf-8")
    for test in rounds():
        with test:
            run(call)
            test.run_for("1m")
            assert f"\n{shop.app.outbox.progress('review-17')!r}" in page


@scenario("docs/how-to/testing.md", "deliver")
def own_test(code):
    run_with_app(code.replace("OutboxTest.with_faults(app=app)", "rounds()"), rounds=rounds)
    shop.test_an_order_is_charged_and_shipped_once()


CANCEL_GUIDE = "docs/how-to/cancel.md"


def in_cancel_guide(text):
    (code,) = [code for code in programs_of(CANCEL_GUIDE) if text in code]
    return code


def run_rendering(code):
    """Run a program with the functions of a provider of machines, and return the rented machines by their labels."""
    machines = {}

    def rent_machine(label, key):
        assert key
        machines[label] = f"machine-{label}"
        return machines[label]

    def find_machine(label):
        return machines.get(label)

    names = {
        "rent_machine": rent_machine,
        "find_machine": find_machine,
        "return_machine": lambda machine: machines.pop(int(machine.removeprefix("machine-")), None),
        "start_render": str,
        "publish": str,
    }
    run_with_app(code, machines=machines, **names)
    return machines


def fails(check):
    try:
        check()
    except AssertionError:
        return True
    return False


@scenario(CANCEL_GUIDE, "render")
def rendering(code):
    machines = run_rendering(code)
    run(in_cancel_guide("def test_").replace("OutboxTest.with_faults(app=app, ", "rounds("), rounds=rounds)
    shop.test_no_machine_stays_rented()

    for test in rounds():
        with test:
            result = shop.render.delay(17)
            test.run_for("7h")
            assert (type(result.result), machines) == (StepTimeoutError, {})

    with OutboxTest(app=shop.app) as test:
        machines[18] = "machine-18"
        unstarted = eval(in_cancel_guide("undo=release"), vars(shop))  # noqa: S307 - the project's own code
        unstarted.revoke()
        test.drain_and_run_all()
        assert (unstarted.state, machines) == ("REVOKED", {})

    with mock.patch.object(shop.release, "run", lambda machine, _video_id: shop.return_machine(machine)):
        assert fails(shop.test_no_machine_stays_rented)
    with mock.patch.multiple(Steps, add_undo=mock.DEFAULT, drop_undo=mock.DEFAULT):
        assert fails(shop.test_no_machine_stays_rented)


@scenario(CANCEL_GUIDE, "preview")
def deadlines(code):
    machines = run_rendering(in_cancel_guide("def render"))
    apologies = []
    run(code, send_apology=lambda video_id: apologies.append((video_id, dict(machines))))
    for test in rounds(cancel=True):
        with test:
            apologies.clear()
            result = shop.preview.delay(17)
            test.run_for("29m")
            assert not apologies
            test.run_for("2m")
            assert not machines
            assert test.is_cancelled or (result.state, apologies) == ("SUCCESS", [(17, {})])

    with OutboxTest(app=shop.app) as test:
        run(in_cancel_guide('deadline="8h"'))
        test.advance("3h")
        test.run_for("299m")
        assert machines
        test.run_for("2m")
        assert (shop.render.AsyncResult("render-17").state, machines) == ("REVOKED", {})


@scenario(CANCEL_GUIDE, "checkout")
def retryable(code):
    warehouse = Warehouse()
    run_with_app(code, **warehouse.names())

    @shop.app.task(name="shop.refund")
    def refund(order_id):
        warehouse.refund(order_id)

    shop.refund = refund
    for action, last_line in (("retry", "shipped 18"), ("cancel", "refunded 18")):
        for test in rounds():
            with test:
                warehouse.lines.clear()
                warehouse.errors = [OutOfStockError]
                result = shop.checkout.delay(18)
                test.drain_and_run_all()
                assert (result.state, warehouse.lines) == ("FAILURE", ["charged 18"])
                shop.outbox.find_tasks(result.id).change(action, by="test", why="test")
                test.drain_and_run_all()
                assert warehouse.lines == ["charged 18", last_line]


@scenario(CANCEL_GUIDE, "book")
def rejected(code):
    warehouse = Warehouse()
    run_with_app(code, **warehouse.names())

    @shop.app.task(name="shop.refund")
    def refund(order_id):
        warehouse.refund(order_id)

    shop.refund = refund
    for is_accepted, state, lines in ((True, "SUCCESS", []), (False, "FAILURE", ["refunded 18"])):
        for test in rounds():
            with test:
                warehouse.lines.clear()
                result = shop.book.delay(18)
                shop.outbox.signal(result.id, "accepted", is_accepted)
                test.drain_and_run_all()
                assert (result.state, warehouse.lines) == (state, ["charged 18", *lines])
                test.assert_dead("shop.book", times=0)


@scenario(CANCEL_GUIDE, "answer")
def tokens(code):
    streamed = []

    def stream_completion(prompt):
        for tokens_so_far in (100, 200, 300):
            streamed.append(tokens_so_far)
            yield "word ", tokens_so_far
            if prompt == "breaks":
                raise OSError(prompt)

    with MongoClient(os.environ["OUTBOX_MONGO_URL"]) as client:
        collections = {name: client["billing"][name] for name in ("usage", "invoices")}
        run_with_app(code, stream_completion=stream_completion, PyMongoError=PyMongoError, **collections)
        for prompt, state in (("works", "SUCCESS"), ("breaks", "FAILURE")):
            for test in rounds(cancel=True):
                with test:
                    streamed.clear()
                    result = shop.answer.delay(prompt)
                    test.drain_and_run_all()
                    assert test.is_cancelled or result.state == state
                    billed = [one["tokens"] for one in collections["invoices"].find({"_id": result.id})]
                    assert billed == streamed[-1:]
                    for collection in collections.values():
                        collection.delete_many({})

        invoices = collections["invoices"]
        fails_once = mock.Mock(wraps=invoices.update_one, side_effect=[PyMongoError("no primary"), mock.DEFAULT])
        with OutboxTest(app=shop.app) as test, mock.patch.object(invoices, "update_one", fails_once):
            result = shop.answer.delay("works")
            test.run_to_the_end()
            assert result.state == "SUCCESS"
            assert list(invoices.find()) == [{"_id": result.id, "tokens": 300}]
        client.drop_database("billing")


SEVERAL_THINGS = "docs/how-to/several-things.md"


@scenario(SEVERAL_THINGS, "find_courier")
def first_offer(code):
    run_with_app(code)
    offered = []

    @shop.app.task(name="shop.get_offer", bind=True, throws=(KeyError,))
    def get_offer(self, name, _order_id):
        self.step.sleep("think", {"ann": "3m", "bob": "1m", "eve": "1h"}[name])
        self.step.run("offer", offered.append, name)
        return name

    shop.get_offer = get_offer
    for couriers, expected in ((["unknown", "ann", "bob", "eve"], ["bob"]), (["eve"], [])):
        for test in rounds():
            with test:
                offered.clear()
                result = shop.find_courier.delay(17, couriers)
                test.run_to_the_end()
                assert (result.get(), offered) == (next(iter(expected), None), expected)
    faults.clear()  # They were those of `get_offer`.


@scenario(SEVERAL_THINGS, "pay")
def questions(code):
    run_with_app(code)

    @shop.app.task(name="shop.charge", bind=True, autoretry_for=(ConnectionError,), default_retry_delay=3_600)
    def charge(self, order_id):
        if self.request.retries < 2:
            raise ConnectionError
        return f"payment-{order_id}"

    shop.charge = charge
    for test in rounds():
        with test:
            paid, withdrawn = shop.pay.delay(17), shop.pay.delay(18)
            test.run_for("90m")
            assert [shop.outbox.ask(one.id, "status") for one in (paid, withdrawn)] == ["charging"] * 2
            shop.outbox.signal(withdrawn.id, "cancel")
            test.run_for("1m")
            assert withdrawn.get() == "cancelled"
            test.run_to_the_end()
            assert paid.get() == "payment-17"
            test.assert_delivered(charge, times=1)


@scenario(SEVERAL_THINGS, "convert_all")
def window(code):
    video_ids, recorded, in_progress = [], [], []

    def next_video_ids(after, limit):
        return [one for one in video_ids if one > after][:limit]

    def record(video_id, outcome):
        recorded.append((video_id, str(outcome)))

    run_with_app(code, next_video_ids=next_video_ids, record=record)

    @shop.app.task(name="shop.convert")
    def convert(video_id):
        in_progress.append(len(in_progress) + 1 - len(recorded))
        if video_id == 2:
            raise OSError("damaged")
        return "converted"

    def check(test, count):
        video_ids[:], recorded[:], in_progress[:] = range(1, count + 1), [], []
        result = shop.convert_all.delay()
        test.run_to_the_end()
        assert result.state == "SUCCESS"
        assert sorted(recorded) == [(one, "damaged" if one == 2 else "converted") for one in video_ids]

    shop.convert = convert
    for test in rounds():
        with test:
            check(test, 3)
    with OutboxTest(app=shop.app) as test:
        check(test, 210)
        assert max(in_progress) == 50


def send_receipt(_order_id): ...


@scenario("docs/how-to/steps.md", "bill")
def billing(code):
    run_with_app(code)
    shop.send_receipt = shop.app.task(send_receipt, name="shop.send_receipt")
    for test in rounds():
        with test, mocked_collections() as collections:
            shop.bill.delay(17)
            test.run_to_the_end()
            assert inserted(collections["invoices"]) == [{"order": 17}]
            test.assert_delivered(shop.bill)
            test.assert_delivered(shop.send_receipt, times=1)


@scenario("docs/how-to/transactions.md", "fulfil")
def invoice(code):
    names = {"install": install, "DurableTask": DurableTask, "asynccontextmanager": asynccontextmanager}
    run(code, app=Celery("shop"), os=os, AsyncMongoClient=AsyncMongoClient, **names)
    shop.send_receipt = shop.app.task(send_receipt, name="shop.send_receipt", base=DurableTask)
    is_async = "async def fulfil" in code
    with MongoClient(os.environ["OUTBOX_MONGO_URL"]) as client:
        invoices = client["shop"]["invoices"]
        # The kit has no database for a synchronous body, so that one writes without a transaction.
        database = None if is_async else client["shop"]
        for test in rounds():
            with test, mock.patch.object(OutboxTransaction, "database", database):
                invoices.delete_many({})
                invoice_id = signalled(test, shop.fulfil.delay(17), "shipped")
                assert list(invoices.find()) == [{"_id": ObjectId(invoice_id), "order": 17}]
                test.assert_delivered(shop.send_receipt, times=1)
        invoices.drop()


@scenario("docs/how-to/fastapi.md", "ship")
@scenario("examples/orders/orders.py", "ship")
def orders(code):
    collection = mock.AsyncMock()

    @asynccontextmanager
    async def connect():
        yield collection

    run(code)
    for test in rounds(lifespan=connect):
        with test:
            collection.reset_mock()
            signalled(test, shop.ship.delay("17"), "paid")
            collection.update_one.assert_awaited_once_with({"_id": "17"}, {"$set": {"status": "shipped"}})
            assert len(test.events("order.shipped")) == 1


@scenario("docs/how-to/output.md", "answer")
def streamed_answer(code):
    sys.modules["service"] = SimpleNamespace(current_user=lambda: 42, generate=lambda prompt: prompt.split()[:2])
    run(code)
    for test in rounds():
        with test:
            result = shop.answer.delay("why?")
            test.run_to_the_end()
            assert result.get() == "Writethis"
            parts = {}
            for item in shop.outbox.output(result.id):
                parts[item.part] = item.value if item.is_first else parts[item.part] + item.value
            assert list(parts.values()) == ["Outlinean", "Writethis"]


@scenario("examples/shop/tasks.py", "fulfil")
def shop_example(code):
    order_id = ObjectId()
    run(code)
    for test in rounds():
        with test, mocked_collections() as collections:
            shop.gateway = {shop.outbox.settings.mongo_db: collections}
            collections["shipments"].insert_one.return_value.inserted_id = "shipment-1"
            result = shop.fulfil.delay(order_id, 10)
            test.drain_and_run_all()
            shop.outbox.signal(result.id, "approved", "Ann")
            test.drain_and_run_all()
            assert result.get() == "shipment-1"
            (charge,) = collections["gateway_charges"].update_one.call_args_list
            assert inserted(collections["reservations"]) == [{"order": order_id, "charge": charge.args[0]["_id"]}]
            assert inserted(collections["shipments"]) == [{"order": order_id, "approved_by": "Ann"}]


@scenario("examples/demo/app.py", "charge")
def demo(code):
    run(code)
    shop.time = SimpleNamespace(sleep=lambda _seconds: None)
    shop.database = mock.MagicMock()
    for test in rounds():
        with test, mocked_collections() as collections:
            shop.charge.delay("order-17")
            test.run_to_the_end()
            test.assert_delivered(shop.charge)
            assert [(one["kind"], one["key"]) for one in inserted(collections["ledger"])] == [("payments", "order-17")]


def main(path, position, function):
    sys.modules["shop"] = shop
    SCENARIOS[path, function](programs_of(path)[int(position)])
    sys.stdout.write(str(len(faults)))


if __name__ == "__main__":
    main(*sys.argv[1:])
