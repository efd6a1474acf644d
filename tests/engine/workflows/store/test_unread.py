"""The signals that a task has not read when it ends."""

from contextvars import Context

import pytest

from outbox_core.common.ids import task_key
from outbox_core.engine.workflows.store.unread import leave_signals

pytestmark = pytest.mark.promise("T18")


def test_each_of_two_tenants_tasks_with_one_id_gets_its_warning(flows, caplog):
    outbox = flows.app.outbox
    task = flows.flow(lambda self: self.step.wait_for("go"))
    tenants = ["acme", "globex"]
    for tenant in tenants:
        task.apply_async(task_id="shared", tenant=tenant)
        outbox.signal("shared", f"for-{tenant}", tenant=tenant)
        outbox.signal("shared", "go", tenant=tenant)
        flows.work(tenant)
    caplog.clear()
    leave_signals(outbox.store.group(tenants).effects, [task_key(tenant, "shared") for tenant in tenants])
    assert sorted(caplog.messages) == [
        f"task shared has ended without reading 1 of its signals: 'for-{tenant}'" for tenant in tenants
    ]


def test_a_signal_that_arrives_during_the_last_run_is_logged(flows, caplog):
    def work(self, is_signalled):
        self.step.run("work", int)
        if is_signalled:  # An empty context makes it a sender outside the task.
            Context().run(flows.app.outbox.signal, self.request.id, "late")

    task = flows.flow(work)
    results = [task.delay(is_signalled) for is_signalled in (False, True, False)]
    flows.work()
    assert [message for message in caplog.messages if "without reading" in message] == [
        f"task {results[1].id} has ended without reading 1 of its signals: 'late'"
    ]


def test_the_next_call_does_not_get_the_signals_of_a_cancelled_one(flows):
    def work(self):
        self.step.run("note", flows.do, self.step.wait_for("item"))
        self.step.wait_for("never")

    outbox = flows.app.outbox
    entity = flows.flow(work, unique_key="one", unique_until="finished").s()
    first = entity.delay()
    for value in ("read", "unread"):
        outbox.signal(entity, "item", value)
    flows.work()
    outbox.revoke(first.id)
    outbox.signal(entity, "item", "later")
    flows.work()
    assert (flows.ran("value"), flows.unfinished()) == (["read", "later"], {"failed": 1, "pending": 1})
