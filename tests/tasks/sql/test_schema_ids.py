"""The relay notices an id that two Django schemas have used."""

import pytest

from outbox_core.common.django_schemas import SCHEMA_HEADER
from tests.checks.reused_ids import failures, start
from tests.tasks.sql.relaying import committed

pytestmark = pytest.mark.promise("T15")


def test_the_call_of_the_second_schema_is_kept_as_a_failed_task(flows, connection):
    with committed(start(flows), connection):
        for schema in ("acme", "acme", "globex"):
            flows.value.apply_async([17], task_id="invoice-17", headers={SCHEMA_HEADER: schema})
    flows.work()
    ((name, traceback),) = failures(flows)
    assert (name, "another Django schema" in traceback, flows.ran("value")) == ("outbox.relay", True, [17])
