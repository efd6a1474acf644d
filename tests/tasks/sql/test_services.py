"""Real workers of two services relay from one PostgreSQL, and have a task of the same name."""

import pytest

from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T28")]

COUNT = 20


def test_a_call_in_a_sql_transaction_runs_in_its_own_service_whichever_relays_it(deploy, connection):
    shop = deploy(task_default_queue="shop")
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("import os\napp.conf.task_default_queue = os.environ['SERVICE']\n")

    def call():
        with connection.transaction():
            return [shop.add.apply_async((number, 1), session=connection) for number in range(COUNT)]

    shop.worker("-n", "billing", SERVICE="billing")
    results = call()
    wait_until(lambda: all(map(shop.row, results)))
    shop.worker("-n", "shop", SERVICE="shop")
    results += call()
    assert [result.get(30) for result in results] == [*range(1, COUNT + 1)] * 2
    names = {worker.worker_id: worker.name for worker in shop.app.outbox.workers()}
    assert {(names[row["claimed_by"]], row["claims"]) for row in map(shop.row, results)} == {("celery@shop", 1)}
