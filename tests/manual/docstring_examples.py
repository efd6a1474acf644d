"""Run the examples that open the API reference, and check what each does.

This is a script because the examples register tasks, a limit and an observer for the whole process.
Its arguments name the checks to run, in order.
"""

import inspect
import io
import os
import pkgutil
import re
import sys
from contextlib import redirect_stdout
from pathlib import Path
from types import ModuleType

from celery import Celery
from pymongo import MongoClient

import outbox_core
from outbox_core.testing import OutboxTest

IMPORTED = ("install", "DurableTask", "durable_task", "Match", "Limit", "Batch", "RetryLater", "observer")
shop = ModuleType("shop")
output = io.StringIO()
executed = []


def run_example(name):
    docstring = inspect.getdoc(pkgutil.resolve_name(f"outbox_core:{name}"))
    (code,) = re.findall(r"```python\n(.*?)```", docstring, re.DOTALL)
    exec(compile(code, f"<example of {name}>", "exec"), vars(shop))  # noqa: S102 - the package's own docstrings
    executed.append(name)


def results(kit):
    return [shop.app.AsyncResult(ran.event_id).result for ran in kit.run_to_the_end()]


def check_tasks(kit):
    run_example("DurableTask")
    run_example("durable_task")
    assert set(results(kit)) == {"Receipt 17", 5}


def check_events(kit):
    run_example("Match")
    run_example("Outbox.publish")
    kit.drain_and_run_all()
    (call,) = shop.outbox.find_tasks(name="shop.confirm")
    assert shop.confirm.AsyncResult(call.task_id).result == "Confirmation for ada@example.com"


def check_limit(kit):
    run_example("Limit")
    shop.sync_customer.delay(1)
    shop.sync_customer.delay(2)
    kit.drain_and_run_all()
    kit.assert_delivered(shop.sync_customer, times=1)
    assert results(kit) == ["Synced 2"]


def check_batch(kit):
    run_example("Batch")
    kit.run_to_the_end()
    assert "Indexing ['a.pdf', 'b.pdf']" in output.getvalue()


def check_retry_later(kit):
    run_example("RetryLater")
    shop.read_export.delay("export.txt")
    kit.drain_and_run_all()
    Path("export.txt").write_text("ready")
    assert results(kit) == ["ready"]


def check_steps(kit):
    run_example("workflows.api.Steps")
    run_example("Outbox.signal")
    assert results(kit) == ["Approved by ada"]
    assert output.getvalue().count("Reserved 17") == 1


def check_transaction(kit):
    with MongoClient(os.environ["OUTBOX_MONGO_URL"]) as shop.client:
        shop.orders = shop.client[os.environ["OUTBOX_MONGO_DB"]].orders
        run_example("Outbox.using")
        assert results(kit) == ["Receipt 18"]
        assert shop.orders.find_one() == {"_id": 18}
        shop.orders.drop()


def check_schedule(kit):
    run_example("Outbox.schedule_task")
    kit.run_for("31m")
    kit.assert_delivered(shop.sync_customer, times=2)


def check_search(kit):
    shop.add.delay(1, "two")
    kit.run_to_the_end()
    run_example("Outbox.find_tasks")
    assert "shop.add TypeError" in output.getvalue()


def check_observer(kit):
    boards = kit.outbox.boards("acme")
    boards.create_board("orders", ["new"])
    boards.create_card("orders", "Order 17", card_id="17")
    boards.delete_card("17")
    kit.drain_and_run_all()
    assert "acme task:deleted" in output.getvalue()


def main(checks):
    vars(shop).update({name: getattr(outbox_core, name) for name in IMPORTED})
    vars(shop).update(Celery=Celery, Path=Path, OutboxTest=OutboxTest)
    run_example("install")
    run_example("observer")
    for check in checks:
        with OutboxTest(app=shop.app) as kit, redirect_stdout(output):
            globals()[f"check_{check}"](kit)
    run_example("testing.OutboxTest")
    sys.stdout.write(" ".join(executed))


if __name__ == "__main__":
    main(sys.argv[1:])
