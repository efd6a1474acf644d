"""Large calls in SQL transactions."""

from datetime import timedelta

import pytest
from celery import chord

from outbox_core.tasks import sql_rows
from outbox_core.tasks.api import enqueue_tasks
from outbox_core.tasks.sql_rows import decode_row
from tests.tasks.test_large_calls import BIG, MIB

pytestmark = pytest.mark.promise("T19")


def test_a_call_of_16_mib_runs_only_if_its_transaction_commits(flows, connection):
    flows.value.apply_async((BIG,), session=connection)
    connection.rollback()
    value = (BIG * 42)[: 16 * MIB]
    flows.value.apply_async((value,), session=connection, ignore_result=True)
    connection.commit()
    flows.work()
    assert (flows.ran("value") == [value], flows.unfinished()) == (True, {})


def test_a_chord_that_is_too_long_for_a_row_is_relayed_whole(flows, connection, admin, monkeypatch):
    monkeypatch.setattr(sql_rows, "MAX_ROW_BYTES", 5_000)
    chord([flows.value.si(BIG), *map(flows.value.si, range(20))], flows.total.s()).apply_async(session=connection)
    connection.commit()
    assert admin.execute("SELECT count(*) FROM outbox.calls WHERE payload LIKE '%outbox.relay%'").fetchone() == (1,)
    flows.work()
    assert flows.ran("total") == [[BIG, *range(20)]]


def test_rows_that_an_earlier_release_relays_as_plain_calls_still_run(flows, connection, admin):
    flows.value.apply_async((BIG,), session=connection)
    connection.commit()
    outbox = flows.app.outbox
    for (payload,) in sorted(admin.execute("DELETE FROM outbox.calls RETURNING payload"), key=len):
        enqueue_tasks(outbox.store, outbox.runtime, decode_row(payload, timedelta(0)))
    flows.work()
    assert flows.ran("value") == [BIG]
