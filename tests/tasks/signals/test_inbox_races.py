"""Orders of events in which the seeded model of signals has found a fault."""

import pytest

from tests.tasks.signals.signal_rows import Table
from tests.tasks.signals.test_inbox import box, send, until_the_end  # noqa: F401 - a fixture

pytestmark = pytest.mark.promise("T13")


def test_a_wait_for_several_names_reads_a_backlog_in_order(box):
    entity = box.define(until_the_end)
    entity.delay()
    box.read()
    send(box.outbox, "transaction", entity, range(12))
    send(box.outbox, "transaction", entity, ["last"], "end")
    assert box.read() == [[*range(12), "last"]]
