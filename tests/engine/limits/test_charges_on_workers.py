"""Keys and costs on a real worker, whose pool computes them for the calls that lack them."""

import pytest
from celery import Celery

from outbox_core.tasks.task import remote_task
from tests.tasks.charged import HOUR, prepared
from tests.tasks.limited import ledger
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("F06", "F07")]


def test_calls_by_name_and_broker_messages_pay_their_reported_costs(deploy):
    shop = prepared(deploy())
    by_name = remote_task(shop.app, "ask")
    shop.worker()
    with Celery(broker=shop.app.conf.broker_url, set_as_current=False) as plain:
        senders = {
            "own": shop.app.tasks["ask"].apply_async,
            "name": by_name.apply_async,
            "message": lambda args: plain.send_task("ask", args),
        }
        for user, send in senders.items():
            for count, cost in enumerate((0, 0, HOUR), 1):
                send((user, HOUR, cost))
                wait_until(lambda user=user, count=count: len(ledger(shop, user)) == count)
        waiting = [send((user.upper(), 1, 1)) for user, send in senders.items()]
    wait_until(lambda: all("line" in (shop.row(one) or {}) for one in waiting))
    assert [len(ledger(shop, user)) for user in senders] == [3, 3, 3]
    assert [shop.row(one)["attempts"] for one in waiting] == [0, 0, 0]


@pytest.mark.parametrize(("user", "says"), [(7, "raised AttributeError"), ("crash", "no attempts remain")])
def test_a_key_function_that_fails_in_the_pool_fails_only_its_call(deploy, user, says):
    shop = prepared(deploy())
    by_name = remote_task(shop.app, "ask")
    bad, good = by_name.delay(user, 1, 1), by_name.delay("ann", 1, 1)
    shop.worker()
    wait_until(lambda: (shop.row(bad)["state"], shop.row(good)["state"]) == ("failed", "done"), 90)
    assert says in shop.row(bad)["last_error"]
    assert [one["what"] for one in ledger(shop)] == ["ann"]
