"""The relay notices an id that is reused for a task, event or signal of another name."""

import pytest

from tests.checks.reused_ids import each_kind, failures, start
from tests.tasks.sql.relaying import committed, crash_after_storing

pytestmark = pytest.mark.promise("T15")


@each_kind
@pytest.mark.parametrize("is_one_batch", [True, False])
def test_the_row_is_kept_as_a_failed_task(flows, connection, send, is_one_batch):
    start(flows)
    with committed(flows, connection):
        send(flows, "value")
    if not is_one_batch:
        flows.work()
    with committed(flows, connection):
        send(flows, "total")
        send(flows, "value")
        flows.errback.delay("later")
    crash_after_storing(flows)
    flows.work()
    ((name, traceback),) = failures(flows)
    assert (name, "reused-id:total" in traceback, flows.ran("errback")) == ("outbox.relay", True, ["later"])


@each_kind
def test_the_relay_drops_the_row_if_that_is_allowed(flows, connection, send):
    with committed(start(flows, allow=["reused-id:total"]), connection):
        send(flows, "value")
        send(flows, "total")
    flows.work()
    assert failures(flows) == []
