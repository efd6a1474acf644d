"""A committed signal counts from when it was written, however it is addressed and however late it is delivered."""

from contextlib import closing
from datetime import datetime, timedelta

import pytest

from outbox_core import StepTimeoutError
from tests.tasks.flows import Flows
from tests.tasks.sql.once import connect

pytestmark = pytest.mark.promise("T15")

HOUR = timedelta(hours=1)
WAITS = {
    "receive": lambda step: getattr(step.receive("next", "cancel", timeout="1h"), "value", "charged"),
    "close": lambda step: getattr(step.receive("next", "cancel", timeout="1h", close=True), "value", "charged"),
    "wait_for": lambda step: step.wait_for("cancel", timeout="1h"),
}


class Renewals:
    """Ann and Bob each have a subscription, which waits an hour for a cancellation."""

    def __init__(self, flows, harness, admin, wait):
        def renew(task, _customer):
            try:
                return wait(task.step)
            except StepTimeoutError:
                return "charged"

        self.flows = flows
        self._harness = harness
        self._admin = admin
        self.signal = flows.app.outbox.signal
        self.task = flows.flow(renew, unique_key=lambda customer: customer, unique_until="finished")
        self.ann = self.task.delay("ann")
        self.bob = self.task.delay("bob")
        flows.work()

    def advance(self, delta):
        """The harness does not move the times inside steps."""
        self._harness.advance(delta)
        effects = self._harness.database["trigger_effects"]
        for task in effects.find({"steps.0": {"$exists": True}}):
            times = {name: at for name, at in task["steps"]["0"].items() if isinstance(at, datetime)}
            effects.update_one(
                {"_id": task["_id"]}, {"$set": {f"steps.0.{name}": at - delta for name, at in times.items()}}
            )
        self._admin.execute("UPDATE outbox.calls SET created_at = created_at - %s", [delta])

    def outcomes(self):
        """Let the timeouts come due before the relay works."""
        Flows.work(self.flows)
        assert self.flows.result(self.bob) == "charged"
        self.flows.work()
        self.advance(timedelta(seconds=2))
        self.flows.work()
        return self.flows.result(self.ann)


@pytest.fixture
def renewals(request, flows, mongo_harness, admin):
    return Renewals(flows, mongo_harness, admin, WAITS[getattr(request, "param", "receive")])


@pytest.mark.parametrize("renewals", WAITS, indirect=True)
@pytest.mark.parametrize("whom", ["id", "signature", "merged id", "id that is merged later"])
def test_a_signal_from_before_the_timeout_is_read(renewals, connection, whom):
    target = renewals.ann.id if whom == "id" else renewals.task.s("ann")
    if "merged" in whom:
        target = renewals.task.apply_async(["ann"], session=connection).id
        connection.commit()
    if whom == "merged id":
        renewals.flows.work()
    renewals.signal(target, "cancel", "cancelled", session=connection)
    connection.commit()
    renewals.advance(2 * HOUR)
    assert renewals.outcomes() == "cancelled"


@pytest.mark.parametrize("kind", ["psycopg2", "session"])
def test_other_libraries_send_such_a_signal_too(renewals, server, kind):
    with closing(connect(kind, server.url)) as session:
        renewals.signal(renewals.task.s("ann"), "cancel", "cancelled", session=session)
        session.commit()
    renewals.advance(2 * HOUR)
    assert renewals.outcomes() == "cancelled"


def test_a_signal_from_after_the_timeout_is_not_read(renewals, connection):
    renewals.advance(2 * HOUR)
    renewals.signal(renewals.task.s("ann"), "cancel", "cancelled", session=connection)
    connection.commit()
    assert renewals.outcomes() == "charged"
