"""A revocation reaches a call that has not left PostgreSQL, or has not been made there yet."""

from contextvars import Context

import pytest

pytestmark = pytest.mark.promise("T05")


def test_a_call_whose_id_was_revoked_earlier_is_relayed_as_cancelled(flows, connection):
    flows.app.control.revoke("invoice-17")
    with connection.transaction():
        for tenant in ("default", "acme"):
            flows.app.outbox.runtime.clock.sleep(0.05)
            flows.value.apply_async((tenant,), task_id="invoice-17", tenant=tenant, session=connection)
    flows.work()
    flows.work("acme")
    assert flows.ran("value") == ["acme"]


def test_a_chosen_id_is_revoked_while_another_process_has_its_call_in_postgresql(flows, connection):
    def call():
        with connection.transaction():
            flows.value.apply_async((1,), task_id="invoice-17", tenant="acme", session=connection)

    Context().run(call)
    flows.app.outbox.revoke("invoice-17")
    flows.work()
    flows.work("acme")
    assert (flows.ran("value"), flows.app.outbox.task("invoice-17").task.state) == ([], "cancelled")


def test_a_later_task_of_a_chain_in_postgresql_is_revoked_in_its_tenant(flows, connection):
    with connection.transaction():
        steps = flows.value.si("first") | flows.value.si("second").set(task_id="invoice-17")
        steps.apply_async(tenant="acme", session=connection)
    flows.app.outbox.revoke("invoice-17")
    flows.work()
    flows.work("acme")
    assert flows.ran("value") == ["first"]
