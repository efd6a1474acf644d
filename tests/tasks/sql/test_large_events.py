"""The largest events pass through both kinds of transaction to a real worker, which has the default limit."""

from contextlib import closing

import pytest

from outbox_core import Outbox
from outbox_core.common.limits import EVENT_BYTES_CEILING, Limits
from tests.events.publishing import largest
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("E70")]

SUBSCRIBER = """
from outbox_core import Match

@app.task(on=Match(types=["saved"]))
def measure(event):
    app.outbox.publish("measured", {"length": len(str(event["data"]))})
"""


def test_the_largest_events_of_transactions_reach_their_task(deploy, connection):
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(SUBSCRIBER)
    shop.fresh = True
    settings = shop.app.outbox.settings.model_copy(update={"limits": Limits(max_event_bytes=EVENT_BYTES_CEILING)})
    samples = [largest(EVENT_BYTES_CEILING), {"text": "\x7f" * (EVENT_BYTES_CEILING - 20)}]
    events = shop.database["board_events"]
    with closing(Outbox.from_settings(settings)) as outbox:
        outbox.ensure_schema()
        shop.worker()
        wait_until(lambda: shop.database["trigger_subscriptions"].find_one({"sub_id": "tasks.measure"}))
        for data in samples:
            with shop.database.client.start_session() as session, session.start_transaction():
                outbox.publish("saved", data, session=session)
            with connection.transaction():
                outbox.publish("saved", data, session=connection)
        wait_until(lambda: events.count_documents({"type": "measured"}) == 4, 60)
    lengths = [one["data"]["length"] for one in events.find({"type": "measured"})]
    assert sorted(lengths) == sorted(len(str(data)) for data in samples * 2)
