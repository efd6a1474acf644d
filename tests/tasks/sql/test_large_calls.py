"""Large calls in SQL transactions."""

import json
from datetime import timedelta

import pytest
from celery import chord

from outbox_core.tasks.sending.storing import enqueue_tasks
from outbox_core.tasks.sql import rows as sql_rows
from outbox_core.tasks.sql.rows import decode_row
from tests.engine.model.sizes import BIG, MIB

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


def test_such_a_chord_is_found_in_its_row_and_keeps_its_order(flows, connection, monkeypatch):
    monkeypatch.setattr(sql_rows, "MAX_ROW_BYTES", 5_000)
    header = [flows.value.si(BIG).set(ordering_key="k", task_id="first"), flows.value.si(1).set(ordering_key="k")]
    chord(header, flows.total.s()).apply_async(session=connection)
    connection.commit()
    assert not flows.app.outbox._is_missing("default", "first")
    flows.value.apply_async(("later",), ordering_key="k")
    flows.work()
    assert flows.ran("value") == [BIG, 1, "later"]


def test_a_large_call_keeps_its_debounce_also_in_the_row_of_release_0_9(flows, connection, admin):
    flows._task("save", lambda _, page: flows.do(page), debounce=60, unique_key="page").apply_async(
        (BIG,), session=connection
    )
    connection.commit()
    (payload,) = admin.execute("SELECT payload FROM outbox.calls ORDER BY id DESC").fetchone()
    nested = json.loads(payload)
    nested["calls"][0]["large"] = {"unique": nested["calls"][0].pop("unique")}
    for row in (payload, json.dumps(nested)):
        assert decode_row(row, timedelta(0))[0].unique.debounce == timedelta(seconds=60)


def test_rows_that_an_earlier_release_relays_as_plain_calls_still_run(flows, connection, admin):
    flows.value.apply_async((BIG,), session=connection)
    connection.commit()
    outbox = flows.app.outbox
    for (payload,) in sorted(admin.execute("DELETE FROM outbox.calls RETURNING payload"), key=len):
        enqueue_tasks(outbox.store, outbox.runtime, decode_row(payload, timedelta(0)))
    flows.work()
    assert flows.ran("value") == [BIG]
